package protocol

import (
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// A Write is one key's Set or Delete as it travels to an owner.
type Write struct {
	Key     string
	OpID    uint64 // the same in all attempts
	Flags   uint8  // FlagTombstone for a Delete
	CodecID uint16
	Value   []byte
	TTL     time.Duration // 0: none
	Idle    time.Duration // how long it lives when nobody reads it; 0: that does not matter
	KeepTTL bool          // the expiry that the key has is kept instead
	Cond    bool          // only if the key's version is base
	Base    version.Version
	Retry   bool // an earlier attempt of it may have been stamped by another owner
}

const (
	writeKeepTTL = 1 << iota
	writeConditional
	writeRetry
	writeIdle
)

// AppendWrites begins the body of OpWrite: until when so many writes may be stamped. These follow.
func AppendWrites(b []byte, cache string, until uint64, count int) []byte {
	return wire.AppendUvarint(wire.AppendUint64(wire.AppendString(b, cache), until), uint64(count))
}

// Append appends a write to the body of OpWrite.
func (w *Write) Append(b []byte) []byte { return append(w.AppendHead(b), w.Value...) }

// AppendHead is Append but for the bytes of the value, which come last.
func (w *Write) AppendHead(b []byte) []byte {
	var options uint8
	if w.KeepTTL {
		options |= writeKeepTTL
	}
	if w.Cond {
		options |= writeConditional
	}
	if w.Retry {
		options |= writeRetry
	}
	if w.Idle != 0 {
		options |= writeIdle
	}
	b = wire.AppendByte(b, options)
	b = wire.AppendUint64(b, w.OpID)
	b = wire.AppendString(b, w.Key)
	b = wire.AppendByte(b, w.Flags)
	b = wire.AppendUint16(b, w.CodecID)
	b = wire.AppendDuration(b, w.TTL)
	if w.Idle != 0 {
		b = wire.AppendDuration(b, w.Idle)
	}
	if w.Cond {
		b = AppendVersion(b, w.Base)
	}
	return wire.AppendUvarint(b, uint64(len(w.Value)))
}

// ReadWrites begins to read the body of OpWrite, and returns a reader of its writes. cache is a part of the body.
func ReadWrites(body []byte) (r wire.Reader, cache []byte, until uint64, count int) {
	r = wire.NewReader(body)
	cache, until, count = r.Bytes(MaxCacheName), r.Uint64(), r.Count(MaxBatchItems, 14)
	return r, cache, until, count
}

// Read reads the next write into a zero one. Its value is a part of what is read.
func (w *Write) Read(r *wire.Reader) {
	options := r.Byte()
	w.KeepTTL, w.Cond, w.Retry = options&writeKeepTTL != 0, options&writeConditional != 0, options&writeRetry != 0
	w.OpID, w.Key, w.Flags, w.CodecID, w.TTL = r.Uint64(), r.String(MaxKeyBytes), r.Byte()&FlagTombstone, r.Uint16(), r.Duration()
	if options&writeIdle != 0 {
		w.Idle = readIdle(r)
	}
	if w.Cond {
		w.Base = ReadVersion(r)
	}
	w.Value = r.Bytes(MaxValueBytes)
}

// Outcomes of one write in the reply to OpWrite. The numbers are fixed for
// ever.
const (
	outcomeDone         uint8 = iota + 1 // its version follows
	outcomePartial                       // its version and the missing members follow
	OutcomeNotOwner                      // this node does not own the key
	outcomeError                         // an error follows
	OutcomeExpired                       // not applied: this node's clock is past the time in which it may be
	OutcomeViewMismatch                  // not applied: this node and the sender, or another owner, see different tables
)

// A WriteOutcome is what came of one write, in the reply to OpWrite.
type WriteOutcome struct {
	Kind    uint8 // such as outcomeDone
	Version version.Version
	Err     error
}

// OutcomeOf returns the kind of outcome that an error is.
func OutcomeOf(err error) uint8 {
	switch _, partial := errors.AsType[*PartialWriteError](err); {
	case err == nil:
		return outcomeDone
	case partial:
		return outcomePartial
	case errors.Is(err, ErrWriteExpired):
		return OutcomeExpired
	case errors.Is(err, ErrViewMismatch):
		return OutcomeViewMismatch
	case errors.Is(err, ErrNotOwner):
		return OutcomeNotOwner
	default:
		return outcomeError
	}
}

// EncodeOutcomes returns the reply to an OpWrite.
func EncodeOutcomes(outcomes []WriteOutcome) []byte {
	b := wire.AppendUvarint(make([]byte, 0, 8+24*len(outcomes)), uint64(len(outcomes)))
	for _, o := range outcomes {
		b = wire.AppendByte(b, o.Kind)
		switch o.Kind {
		case outcomeDone:
			b = AppendVersion(b, o.Version)
		case outcomePartial:
			var partial *PartialWriteError
			errors.As(o.Err, &partial)
			b = appendPartialWrite(AppendVersion(b, o.Version), partial)
		case outcomeError:
			b = AppendError(b, o.Err)
		}
	}
	return b
}

// ReadOutcomes reads the reply to an OpWrite of so many writes.
func ReadOutcomes(code uint8, body []byte, count int) ([]WriteOutcome, error) {
	if code != ReplyOK {
		return nil, ErrorFromReply(code, body)
	}
	r := wire.NewReader(body)
	outcomes := make([]WriteOutcome, r.Count(MaxBatchItems, 1))
	for i := range outcomes {
		o := &outcomes[i]
		switch o.Kind = r.Byte(); o.Kind {
		case outcomeDone:
			o.Version = ReadVersion(&r)
		case outcomePartial:
			o.Version = ReadVersion(&r)
			o.Err = readPartialWrite(&r)
		case outcomeError:
			if o.Err = ReadError(&r); o.Err == nil {
				r.Fail("outcome of a write")
			}
		case OutcomeNotOwner, OutcomeExpired, OutcomeViewMismatch:
		default:
			r.Fail("outcome of a write")
		}
	}
	if len(outcomes) != count {
		r.Fail("number of outcomes")
	}
	return outcomes, r.End()
}

// A Prepare is the body of OpPrepare.
type Prepare struct {
	Cache, Key string
	OpID       uint64
	Base       version.Order   // of what the write replaces
	Version    version.Version // that it will have
}

// EncodePrepare returns the body of an OpPrepare.
func EncodePrepare(p Prepare) []byte {
	b := wire.AppendString(nil, p.Cache)
	b = wire.AppendString(b, p.Key)
	b = wire.AppendUint64(b, p.OpID)
	b = appendOrder(b, p.Base)
	return AppendVersion(b, p.Version)
}

// ReadPrepare reads the body of an OpPrepare.
func ReadPrepare(body []byte) (p Prepare, err error) {
	r := wire.NewReader(body)
	p.Cache, p.Key, p.OpID = r.String(MaxCacheName), r.String(MaxKeyBytes), r.Uint64()
	p.Base, p.Version = readOrder(&r), ReadVersion(&r)
	return p, r.End()
}

// EncodeClear returns the body of OpClear: the operation ID, followed by the body
// of an OpFloor. In place of the floor, that has the time until which the receiver
// may assign a floor.
func EncodeClear(op uint64, cache string, until uint64, shards []int) []byte {
	return append(wire.AppendUint64(nil, op), EncodeWatermark(cache, version.Version{Time: until}, shards)...)
}

// ReadClear reads the body of an OpClear.
func ReadClear(body []byte) (op uint64, cache string, until uint64, shards []int, err error) {
	r := wire.NewReader(body)
	op = r.Uint64()
	cache, limit, shards := readWatermarkBody(&r)
	return op, cache, limit.Time, shards, r.End()
}

// EncodeShards returns the body of OpFloor.
func EncodeWatermark(cache string, watermark version.Version, shards []int) []byte {
	b := wire.AppendString(nil, cache)
	b = AppendVersion(b, watermark)
	b = wire.AppendUvarint(b, uint64(len(shards)))
	for _, shard := range shards {
		b = wire.AppendUint16(b, uint16(shard))
	}
	return b
}

// ReadShards reads the body of an OpFloor.
func ReadWatermark(body []byte) (cache string, watermark version.Version, shards []int, err error) {
	r := wire.NewReader(body)
	cache, watermark, shards = readWatermarkBody(&r)
	return cache, watermark, shards, r.End()
}

func readWatermarkBody(r *wire.Reader) (cache string, watermark version.Version, shards []int) {
	cache, watermark = r.String(MaxCacheName), ReadVersion(r)
	shards = make([]int, r.Count(ring.Shards, 2))
	for i := range shards {
		if shards[i] = int(r.Uint16()); shards[i] >= ring.Shards {
			r.Fail("shard")
		}
	}
	return cache, watermark, shards
}

// EncodeCleared is the reply to OpClear: nothing, or which owners did not confirm.
func EncodeClearResponse(partial *PartialWriteError) []byte {
	if partial == nil {
		return wire.AppendBool(nil, false)
	}
	return appendPartialWrite(wire.AppendBool(nil, true), partial)
}

// ReadCleared reads the reply to an OpClear. partial is nil when all owners confirmed it.
func ReadClearResponse(body []byte) (partial *PartialWriteError, err error) {
	r := wire.NewReader(body)
	if r.Bool() {
		partial = readPartialWrite(&r)
	}
	return partial, r.End()
}
