package groupcache

import (
	"context"

	original "github.com/golang/groupcache"
	"google.golang.org/protobuf/runtime/protoiface"
)

// These types are aliases of the types in golang/groupcache, so a program can
// use both packages and pass values between them.
type (
	// A Getter loads the value for a key. A key must always map to the same
	// value, because the result is cached and shared with other processes.
	Getter = original.Getter

	// A GetterFunc implements [Getter] with a function.
	GetterFunc = original.GetterFunc

	// A Sink receives the value from a Get call.
	Sink = original.Sink

	// A ByteView is an immutable view of bytes.
	ByteView = original.ByteView

	// Stats holds the counters of a [Group]. The Group.Stats field describes
	// each counter.
	Stats = original.Stats

	// An AtomicInt is an int64 that is accessed atomically.
	AtomicInt = original.AtomicInt

	// CacheStats is the result of [Group.CacheStats].
	CacheStats = original.CacheStats

	// A CacheType selects one of the caches of a [Group].
	CacheType = original.CacheType

	// A ProtoGetter fetches values from a peer.
	ProtoGetter = original.ProtoGetter

	// A PeerPicker locates the peer that owns a key.
	PeerPicker = original.PeerPicker

	// NoPeers is a [PeerPicker] that never finds a peer.
	NoPeers = original.NoPeers

	// HTTPPoolOptions configures a pool created by [NewHTTPPoolOpts]. Replicas
	// and HashFn affect only the hash ring of [HTTPPool.PickPeer]. They do not
	// affect where the cluster stores keys.
	HTTPPoolOptions = original.HTTPPoolOptions

	// Context is an alias of [context.Context].
	Context = context.Context
)

// The cache types accepted by [Group.CacheStats].
const (
	// MainCache holds the keys that this process owns as the primary or as a
	// replica.
	MainCache CacheType = original.MainCache

	// HotCache holds copies of frequently read keys. Unlike in the original, it
	// includes keys that this process owns. It is reported as empty if the
	// process caches no keys that other members own: that is, if
	// [GroupOptions].NearTTL is zero and the process has no pool, is a client or
	// sets DisableNearLeases.
	HotCache CacheType = original.HotCache
)

// StringSink returns a [Sink] that stores the value in *sp.
func StringSink(sp *string) Sink { return original.StringSink(sp) }

// ByteViewSink returns a [Sink] that stores the value in *dst. It panics if dst
// is nil.
func ByteViewSink(dst *ByteView) Sink { return original.ByteViewSink(dst) }

// ProtoSink returns a [Sink] that unmarshals the value into m.
func ProtoSink(m protoiface.MessageV1) Sink { return original.ProtoSink(m) }

// AllocatingByteSliceSink returns a [Sink] that copies the value to a new slice
// and assigns it to *dst. The caller owns the slice.
func AllocatingByteSliceSink(dst *[]byte) Sink { return original.AllocatingByteSliceSink(dst) }

// TruncatingByteSliceSink returns a [Sink] that copies up to len(*dst) bytes of
// the value to *dst. A longer value is silently truncated. If the value is
// shorter, *dst is resliced to the value's length.
func TruncatingByteSliceSink(dst *[]byte) Sink { return original.TruncatingByteSliceSink(dst) }
