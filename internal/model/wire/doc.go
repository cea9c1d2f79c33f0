// Package wire defines the frame format used for calls, replication, shard
// transfers and snapshots, and the primitives for encoding message bodies. It
// defines no messages itself, performs no I/O other than reading from an
// io.Reader, and imports no other package of this module.
//
// A frame has the following layout. All integers are big-endian.
//
//	offset  size  content
//	0       4     length of the rest of the frame, at least 12
//	4       1     kind
//	5       1     code: a request's operation or a reply's status
//	6       2     total size of the fields
//	8       1     flags; unknown bits are ignored
//	9       7     call ID
//	16      ...   fields: tag (1 byte), size (uvarint), value; tags are unique
//	...     ...   body
//
// A tag with the high bit set is critical: a receiver that does not recognize
// it rejects the frame with [ErrCritical]. Other unknown tags are kept as
// [Extensions], which allows the format to be extended compatibly. The golden
// files in testdata pin the current encoding.
//
// Every size is checked against a limit before memory is allocated for it.
package wire
