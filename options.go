package peercache

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/version"
)

// Defaults of [Options].
const (
	defaultLoadTimeout = 30 * time.Second
	defaultLoadManyMax = 1000
)

// Options say how a cache loads, keeps and translates its values. All of them
// are this process's own: another member may have the same cache with others,
// or not at all. The zero Options make a plain store.
type Options[V any] struct {
	// Load returns the value of a key that no member holds. It runs once in the
	// cluster for all concurrent callers: on the key's primary if that process has
	// created the cache, and otherwise on a member that requests the key. The loader
	// of a [Linearizable] cache always runs on the member that requests it first.
	//
	// ctx has the values of the first caller's context, if that caller is in the
	// same process, but not its deadline. A load that has started continues after
	// its callers have left, and its value is stored. ctx ends when LoadTimeout
	// passes, when the cache is closed, or when the key is written, deleted or
	// cleared. After a write, the waiting callers read the key again. A write does not
	// cancel a load that runs in this process because no owner is reachable, or a load
	// whose callers have already started over five times. The value of a load whose
	// callers have all left is discarded if the key gets another primary.
	//
	// Load should return [ErrNotFound] if the key does not exist. Other errors are
	// wrapped in a [*LoadError] and are not cached. A panic or runtime.Goexit is logged
	// with its stack and returned as a LoadError that wraps a [*PanicError].
	//
	// A loader may read other keys from any cache, and should pass ctx when it does.
	// A read that would form a cycle returns [ErrLoadCycle], even across members. A
	// cycle is not detected if the loader uses another context or if the loads started
	// independently; such loads fail after LoadTimeout.
	//
	// A nil pointer, map or slice that is returned with a nil error is cached like any
	// other value. A value larger than [Config].MaxValueBytes is returned but not
	// cached. If Load and LoadMany are both nil, Get returns ErrNotFound for a missing key.
	Load func(ctx context.Context, key string) (V, error)

	// LoadMany is Load for several keys at once; it is used by GetMany, and by
	// Get when Load is nil. A key that is missing from its result is not found.
	LoadMany func(ctx context.Context, keys []string) (map[string]V, error)

	// LoadManyMax is how many keys one call of LoadMany gets at most. 0: 1,000.
	// More than that are loaded by several calls, a few of them at a time; see
	// [Cache.GetMany]. One that fails fails for its own keys only. Without
	// LoadMany it is an error.
	LoadManyMax int

	// LoadTimeout limits the duration of a load, and the total time that a Get or
	// GetMany waits for loads, even if the loader ignores its context. On timeout, all
	// waiting callers get an error and a later result is discarded. If the loading
	// member fails, its successor gets the remaining time, not counting failure
	// detection. Set it to twice the longest expected load. If zero, it is 30 seconds.
	//
	// Calls of a loader that ignores its context are limited. A member runs at most
	// four concurrent calls for a key until a call exceeds LoadTimeout. After that,
	// further calls start with an exponential backoff from LoadTimeout up to a minute
	// or LoadTimeout, whichever is longer, even if earlier calls have not returned.
	LoadTimeout time.Duration

	// MaxLoads limits the concurrent calls of Load and LoadMany for this cache on this
	// node. A call of LoadMany counts as one call. If zero, only [Config].MaxLoads
	// applies, which all caches share.
	//
	// Further loads are queued, which counts against their LoadTimeout; see
	// [CacheStats].LoadsQueued. The queue is first in, first out while it is short.
	// Under overload the newest load goes first, so that the source works for callers
	// that are still waiting. A queued load that can no longer finish before its caller's
	// deadline fails with a [*LoadError] that names MaxLoads, and a load whose callers
	// have all left is dropped from the queue.
	//
	// A loader that waits for another key for more than 10 ms yields its slot, and
	// the load of that key goes first, so dependent loads do not deadlock. A loader
	// that ignores the end of its context keeps its slot for another minute, or for
	// LoadTimeout if that is longer.
	MaxLoads int

	// Consistency is [Available] or [Linearizable], for all members alike.
	Consistency Consistency

	// WhenCut is what a Linearizable cache does on a member that does not reach the majority.
	OnQuorumLoss QuorumLossPolicy

	// TTL is how long a value is kept. 0: no expiry; it is kept until it is evicted.
	TTL time.Duration

	// IdleTTL is how long a value is kept that nobody reads. Each read, on any member, lets it live on
	// for so long, but not beyond TTL. 0: reads change nothing. It holds for what this process
	// writes and loads, is at least a second, and is cut to 30 days.
	//
	// Reads are replicated to the other owners in the background, and an owner
	// that misses some catches up when it returns. A value expires after being
	// unread for between three quarters of IdleTTL and all of it, or at least half
	// of it after the death of an owner or with a NearTTL.
	IdleTTL time.Duration

	// TTLFor returns the TTL of one loaded value. 0: TTL; negative: the value is not kept.
	// Without a loader it is an error: for what is written, [WithTTL] says it.
	TTLFor func(key string, v V) time.Duration

	// NegativeTTL is how long it is remembered that the loader said
	// ErrNotFound. 0: not at all. Without a loader it is an error.
	NegativeTTL time.Duration

	// NearTTL lets values of keys that other members own be kept decoded in
	// this process. They may be older than what the cluster holds, by at most
	// NearTTL, and never after a write made on this node. 0: none are kept.
	// Values of keys that this node owns are always kept so, and are never old.
	// No copy is kept longer than its value: a NearTTL above TTL is an error,
	// unless TTLFor gives some values longer.
	NearTTL time.Duration

	// ReadReplicas lets every owner of a key answer reads from this process,
	// not only the first: which of two, chosen at random, is likely to be
	// faster is asked, by its measured latency and the requests that it works
	// on. Owners in this node's [Config].Zone are preferred until they are much
	// slower. It spreads the reads of hot keys over all copies, and costs one
	// more round for values that only the first owner holds yet.
	//
	// While a write is under way one owner may have it already and another not
	// yet, so that of two reads the later may give the older value. After the
	// write was acknowledged none does, except from an owner that did not
	// confirm it ([ErrPartialWrite]).
	ReadReplicas bool

	// MaxBytes bounds this cache within what the node may hold. 0: no bound of
	// its own. Members that hold a part of the cache without having called
	// New for it are told, and go by the greatest bound that members tell;
	// one that called New goes by its own. All members should give the same.
	// More than the node's own MaxBytes is an error, but for a Client, which
	// keeps nothing of the cache.
	MaxBytes int64

	// Codec converts values to bytes and back. If it is nil, []byte and string
	// values are stored as they are, types that implement
	// encoding.BinaryMarshaler and encoding.BinaryUnmarshaler use these methods,
	// and all other types are stored as JSON. Packages codec/protocodec and
	// codec/cborcodec provide codecs for protobuf and CBOR.
	//
	// With any of these codecs, a value that encodes without an error decodes to
	// the same value. New refuses a type that JSON cannot preserve, such as a
	// struct with an unexported field. Set and loads refuse a value that would
	// change or could not be decoded, with an error that usually names the field.
	// The codecs check this by decoding the value again and comparing it with the
	// original. JSON skips that step for plain data without marshal methods.
	//
	// "The same" means [reflect.DeepEqual], with these exceptions:
	//   - A field tagged `json:"-"` is not kept.
	//   - A nil []byte comes back empty, and an empty slice or map may come back
	//     nil if it is tagged omitempty or belongs to a type with marshal methods.
	//   - A time.Time comes back as the same instant, without its zone name and
	//     monotonic reading. It keeps its offset, unless the offset is not a whole
	//     number of minutes; then it may come back in UTC.
	//   - Two pointers to one variable come back as pointers to two copies.
	//   - A type that encodes itself is compared by its Equal, Cmp or Compare method
	//     if it has one, and is trusted if it contains a mutex. It chooses the zone
	//     of its times. Kubernetes timestamps have the precision of their API.
	//   - A json.RawMessage loses its white space, and comes back as null if empty.
	//
	// All members should use the same type and codec for a cache. A struct may
	// gain or lose fields between two versions of a program. A value that cannot
	// be decoded is loaded again and replaced if the cache has a loader, and is an
	// error otherwise; it counts in [CacheStats].DecodeErrors, and the first such
	// value is logged. docs/CODECS.md has the details.
	Codec Codec[V]

	// Clone copies a value. With it every caller gets a value of its own, as
	// the loader keeps one; without, values are shared between callers and
	// must not be changed.
	Clone func(V) V

	// Errors are errors of Load and LoadMany that keep their identity for
	// [errors.Is]. Of all others only the text reaches the caller, on every member
	// and on the one that ran the loader too ([LoadError]). All members should list
	// the same.
	Errors []error
}

// check fills defaults in and reports every fault, for a cache of a node.
func (o *Options[V]) check(n *Node) error {
	var f faultList
	f.NegativeTime("LoadTimeout", o.LoadTimeout)
	f.NegativeTime("TTL", o.TTL)
	f.NegativeTime("NegativeTTL", o.NegativeTTL)
	f.NegativeTime("NearTTL", o.NearTTL)
	f.Negative("MaxBytes", o.MaxBytes)
	f.If(o.IdleTTL != 0 && o.IdleTTL < time.Second, "IdleTTL", "%v is less than a second", o.IdleTTL)
	f.Negative("MaxLoads", int64(o.MaxLoads))
	f.Negative("LoadManyMax", int64(o.LoadManyMax))
	f.If(o.LoadManyMax > 0 && o.LoadMany == nil, "LoadManyMax", "%d without LoadMany", o.LoadManyMax)
	if o.Load == nil && o.LoadMany == nil {
		f.If(o.NegativeTTL > 0, "NegativeTTL", "%v without Load or LoadMany, whose ErrNotFound it is for", o.NegativeTTL)
		f.If(o.MaxLoads > 0, "MaxLoads", "%d without Load or LoadMany", o.MaxLoads)
		f.If(o.TTLFor != nil, "TTLFor", "given without Load or LoadMany, whose values it is for")
	}
	f.If(o.TTL > 0 && o.NearTTL > o.TTL && o.TTLFor == nil, "NearTTL", "%v is more than TTL, %v", o.NearTTL, o.TTL)
	most := n.memory.Size()
	f.If(o.MaxBytes > most && !n.cfg.Client, "MaxBytes", "%d is more than the node's, %d", o.MaxBytes, most)
	for i, err := range o.Errors {
		f.If(err == nil, fmt.Sprintf("Errors[%d]", i), "nil")
	}
	o.checkConsistency(n, &f)
	o.LoadTimeout = cmp.Or(o.LoadTimeout, defaultLoadTimeout)
	o.LoadManyMax = cmp.Or(o.LoadManyMax, defaultLoadManyMax)
	if len(f) > 0 {
		return &ConfigError{what: "Options", Faults: f}
	}
	return nil
}

// A Codec turns values into bytes and back. A cache uses its codec from many
// goroutines at once.
//
// Members that share a cache must read each other's bytes. Every entry
// carries a number made from the name of the Go type that implements the
// Codec: package path, name and type arguments, not its fields. When a new
// version of a program writes other bytes, give the type another name, and old
// entries are misses instead of being misread.
type Codec[V any] interface {
	// Append appends the encoded value to dst and returns the extended slice, which
	// shares no memory with v. It does not change v, and keeps neither dst nor the result.
	Append(dst []byte, v V) ([]byte, error)
	// Decode returns the value that data encodes. It keeps nothing of data,
	// which is used again after it returned, and does not change it. An
	// error makes the entry a miss where there is a loader.
	Decode(data []byte) (V, error)
}

// A SetOption changes what Set, SetMany and Update do.
type SetOption func(*setOptions)

type setOptions struct {
	ttl    time.Duration
	hasTTL bool
	keep   bool // the expiry stays as it is
	cond   bool
	base   version.Version
	made   *Version // where the version of what is written goes
}

// report tells the version of a write, if it was made.
func (o *setOptions) report(w *replication.Write) {
	if o.made != nil && (w.Err == nil || errors.Is(w.Err, ErrPartialWrite)) {
		*o.made = Version{w.Version()}
	}
}

// WithTTL keeps the value for d instead of [Options].TTL. 0: it does not
// expire. A negative d is an error of the call.
func WithTTL(d time.Duration) SetOption {
	return func(o *setOptions) { o.ttl, o.hasTTL, o.keep = d, true, false }
}

// KeepTTL has the value expire when the one that it replaces would have, as [Cache.Update]
// does by itself. It is for a Set with [IfVersion], and an error for one without.
func KeepTTL() SetOption {
	return func(o *setOptions) { o.hasTTL, o.keep = false, true }
}

// IfAbsent sets the value only if the key has none; else the call fails with
// [ErrConflict].
func IfAbsent() SetOption { return IfVersion(Version{}) }

// IfVersion sets the value only if the key's version is v, as [Cache.LookupEntry]
// gave it; else the call fails with [ErrConflict]. The zero Version means that
// the key has no value.
func IfVersion(v Version) SetOption {
	return func(o *setOptions) { o.cond, o.base = true, v.stamp }
}

// ReportVersion has [Cache.Set] and [Cache.Update] put the version of what they wrote into
// v, for a later [IfVersion]. When they fail, but for [ErrPartialWrite], v stays as it is.
func ReportVersion(v *Version) SetOption {
	return func(o *setOptions) { o.made = v }
}
