package wire

import "strconv"

// Kind is the type of a frame. The zero value is invalid.
type Kind uint8

// Frame kinds. The values are part of the wire format and must not change.
const (
	// KindRequest starts a call. Code is the operation.
	KindRequest Kind = 1
	// KindReply completes a call. Code is application-defined.
	KindReply Kind = 2
	// KindError fails a call. Code is an ErrorCode, and the body is a
	// human-readable message.
	KindError Kind = 3
	// KindProgress is a progress reply, such as "still loading", that precedes
	// the final reply.
	KindProgress Kind = 4
	// KindCancel reports that the caller has abandoned a call.
	KindCancel Kind = 5
	// KindPacket is a one-way datagram, not part of a call.
	KindPacket Kind = 6
	// KindChunk carries the next part of a body that is sent in chunks. The
	// total size of the body was given earlier in Fields.BodySize.
	KindChunk Kind = 7
	// KindGoaway asks the receiver to stop sending requests. With FlagAck, it
	// confirms that no more requests will follow.
	KindGoaway Kind = 8
	// KindVoid marks a frame whose content is ignored. It is used for frames
	// that the sender withdrew after queuing them, and for keepalives. With
	// FlagPing, the frame requests a keepalive response.
	KindVoid Kind = 9
	// KindData is a record in a stream or snapshot and is not part of a call.
	KindData Kind = 10
	kindEnd  Kind = 11
)

// Valid reports whether k is a known frame kind.
func (k Kind) Valid() bool { return k > 0 && k < kindEnd }

// String returns a human-readable name for k.
func (k Kind) String() string {
	names := [...]string{
		"", "request", "reply", "error", "progress", "cancel",
		"packet", "chunk", "goaway", "void", "data",
	}
	if k.Valid() {
		return names[k]
	}
	return "kind " + strconv.Itoa(int(k))
}

// Flags is the set of flag bits in a frame header. Unknown flags are ignored.
type Flags uint8

const (
	// FlagReply marks a chunk as part of a reply rather than a request. On a void
	// frame with FlagAck, it marks the response to a chunk with FlagPing.
	FlagReply Flags = 1 << 0
	// FlagAck marks a goaway frame as the acknowledgement of a goaway frame
	// that the peer sent earlier. On a void frame, it reports that chunks are
	// arriving.
	FlagAck Flags = 1 << 1
	// FlagPing marks a void frame as a ping. The receiver responds with a void
	// frame without the flag. On a chunk, it asks for an acknowledgement.
	FlagPing Flags = 1 << 2
	// FlagLagging on the acknowledgement of a chunk reports that the receiver of the
	// chunk is short of CPU time, so that the delay says nothing about the link.
	FlagLagging Flags = 1 << 3
)

// ErrorCode is the Code of an error frame and gives the reason the call failed.
// The values are part of the wire format and must not change.
type ErrorCode uint8

// Error codes.
const (
	CodeInternal    ErrorCode = 1 // unspecified failure in the receiver
	CodeBusy        ErrorCode = 2 // receiver overloaded; request not processed
	CodePanic       ErrorCode = 3 // the handler panicked
	CodeCanceled    ErrorCode = 4 // call canceled before the reply was sent
	CodeDeadline    ErrorCode = 5 // deadline passed before the request was served
	CodeTooLarge    ErrorCode = 6 // request or reply body exceeds the size limit
	CodeMalformed   ErrorCode = 7 // request frame or body cannot be decoded
	CodeUnsupported ErrorCode = 8 // unknown operation or critical field
	CodeClosing     ErrorCode = 9 // receiver shutting down; request not processed
)

// String returns a human-readable name for c.
func (c ErrorCode) String() string {
	names := [...]string{
		"", "internal", "busy", "panic", "canceled", "deadline",
		"too large", "malformed", "unsupported", "closing",
	}
	if c > 0 && int(c) < len(names) {
		return names[c]
	}
	return "code " + strconv.Itoa(int(c))
}
