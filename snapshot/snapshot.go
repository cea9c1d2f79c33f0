// Package snapshot reads what peercache.Node.Snapshot wrote, without a node.
//
//	file, err := os.Open("cache.pcs")
//	...
//	r, err := snapshot.Open(file)
//	...
//	for e, err := range r.Entries() {
//		if err != nil {
//			return err // the file is cut off or damaged; the error says where
//		}
//		fmt.Println(e.Cache, e.Key, len(e.Value), e.Expires)
//	}
//
// A file is read from its beginning to its end, with memory for one of its shards, of which there are 4,096.
// What it looks like is in docs/PROTOCOL.md.
package snapshot

import (
	"errors"
	"io"
	"iter"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/snapfile"
)

// An Entry is what a snapshot has of a key.
type Entry struct {
	Cache, Key string    // as the program named them
	Value      []byte    // as the cache's codec made it
	Version    string    // peercache.Version.String of it
	Written    time.Time // or loaded, by the clock of the member that did
	Expires    time.Time // by the clock of the node that wrote the file; zero: never
	Loaded     bool      // a loader made it
	Absent     bool      // the loader said that there is no value

	Linearizable bool // the cache was
}

// A Damage is the error of a file that is cut off or was changed. Its text names the place, and says how much of the
// file is whole.
type Damage = snapfile.Damage

// A Reader reads one snapshot. It is for one goroutine at a time.
type Reader struct{ file *snapfile.Reader }

// Open reads the beginning of a snapshot. A file that is encrypted takes the secret of the cluster that
// it is of; of several one has to be it.
func Open(r io.Reader, secrets ...string) (*Reader, error) {
	file, err := snapfile.NewReader(r, secrets...)
	if err != nil {
		return nil, err
	}
	return &Reader{file}, nil
}

// Node returns the name of the node that wrote the file.
func (r *Reader) Node() string { return r.file.Header.Node }

// Time returns when it began to.
func (r *Reader) Time() time.Time { return r.file.Header.Time }

// Encrypted reports whether the file can only be read with a secret.
func (r *Reader) Encrypted() bool { return r.file.Header.Encrypted }

// Entries goes through the values, shard by shard; deletes that the file remembers are left out. When the
// file is cut off or damaged the last error is a [*Damage], and all shards before that place have come wholly.
// It can be gone through once.
func (r *Reader) Entries() iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		for {
			s, err := r.file.Next()
			if err == io.EOF {
				return
			}
			if err != nil {
				yield(Entry{}, err)
				return
			}
			for rec, err := range s.All() {
				if err != nil {
					yield(Entry{}, err)
					return
				}
				if rec.Entry.IsTombstone() {
					continue
				}
				if e := entryOf(rec, s.Linear); !yield(e, nil) {
					return
				}
			}
		}
	}
}

func entryOf(rec *protocol.SyncRecord, linear bool) Entry {
	e := &rec.Entry
	is := Entry{
		Cache: rec.Cache, Key: rec.Key, Value: e.Value, Version: e.Version().String(), Written: snapfile.TimeOf(e.Order.Load.Time),
		Loaded: !e.Order.IsWrite(), Absent: e.Flags&protocol.FlagNegative != 0, Linearizable: linear,
	}
	if e.Expires != 0 {
		is.Expires = time.Unix(0, int64(e.Expires))
	}
	return is
}

// Verify reads a whole snapshot, and returns what is in it. The error is a [*Damage] if it is cut off or
// damaged; what is whole before that is counted all the same. Of an encrypted file whose secret is not given every
// byte is checked, and not who wrote it.
func Verify(r io.Reader, secrets ...string) (Info, error) {
	began := time.Now()
	file, err := snapfile.NewReader(r, secrets...)
	if err != nil {
		return Info{}, err
	}
	if file.Header.Encrypted && len(secrets) == 0 {
		err = file.Skim()
	} else {
		for err == nil {
			_, err = file.Next()
		}
	}
	info := infoOf(&file.Totals, file.BytesRead(), time.Since(began))
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return info, err
}

func infoOf(t *snapfile.Totals, size int64, took time.Duration) Info {
	return Info{
		Entries: t.Entries, Tombstones: t.Tombstones, Bytes: size, RawBytes: t.Bytes, Shards: t.Shards,
		Oldest: snapfile.TimeOf(t.Oldest), Newest: snapfile.TimeOf(t.Newest), Took: took,
	}
}
