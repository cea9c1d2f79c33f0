package sim

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/peercachetest/memnet"
)

// Constants of the wire protocol, as used by probes.
const (
	basePath     = "/_peercache/"
	connectPath  = basePath + "v1/connect"
	upgradeToken = "peercache/1"
	shards       = ring.Shards

	maxBody = 64 << 20 // maximum size of a reply body, in bytes

	opGet       = 3
	getLookup   = 0 // Get mode: local store only, including tombstones
	replyAbsent = 4
	replyEntry  = 5

	flagTombstone = 1
	flagNegative  = 2
	flagMetadata  = 16
	flagExtended  = 32
	flagLimits    = 128

	maxTagBytes = 17 * 8 // maximum size of the tags of an entry
)

// shardOf returns the shard that a key of the given cache belongs to.
func shardOf(cache, key string) uint64 {
	return mix(xxhash.Sum64String(key)^mix(xxhash.Sum64String(cache))) / (1 << 64 / shards)
}

// mix is the finalizer of SplitMix64 (Steele, Lea and Flood, 2014).
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// A replicaState is the entry that one member stores for a key.
type replicaState struct {
	Found       bool
	Flags       uint8
	Write, Load [2]uint64 // versions of the last write and of the entry
	Value       string
	Tags        string // encoded tag hashes
}

// hasValue reports whether the entry exists and is neither a tombstone nor a
// negative entry.
func (h replicaState) hasValue() bool { return h.Found && h.Flags&(flagTombstone|flagNegative) == 0 }

// isLoaded reports whether the entry was produced by a load rather than a
// write.
func (h replicaState) isLoaded() bool { return h.Found && h.Write != h.Load }

// String formats the entry for failure messages.
func (h replicaState) String() string {
	switch {
	case !h.Found:
		return "no entry"
	case h.Flags&flagTombstone != 0:
		return fmt.Sprintf("deleted at %x", h.Write)
	case h.Flags&flagNegative != 0:
		return fmt.Sprintf("negative entry, %x %x", h.Write, h.Load)
	}
	return fmt.Sprintf("%q, %x %x", h.Value, h.Write, h.Load)
}

// A probe reads entries from one member's local store over the wire protocol,
// as a peer would.
type probe struct {
	conn *mux.Conn
}

// newProbe connects to member m from host, which is not part of the cluster.
func newProbe(ctx context.Context, host *memnet.Host, m peercache.Member) (*probe, error) {
	conn, err := host.DialContext(ctx, "tcp", m.Addr)
	if err != nil {
		return nil, err
	}
	if _, err := io.WriteString(conn, "GET "+connectPath+" HTTP/1.1\r\nHost: "+m.Addr+
		"\r\nConnection: Upgrade\r\nUpgrade: "+upgradeToken+"\r\n\r\n"); err != nil {
		conn.Close()
		return nil, err
	}
	// Discarding the buffered reader is safe because the member sends no
	// further bytes until it receives the hello message.
	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err == nil && response.StatusCode != http.StatusSwitchingProtocols {
		err = errors.New(response.Status)
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	local := mux.Local{Self: mux.Identity{Cluster: basePath, Name: "probe", Incarnation: 1, Shards: shards}}
	deadline := time.Now().Add(5 * time.Second)
	_, err = mux.ClientHandshake(conn, deadline, local, mux.PurposeCalls, m.Incarnation)
	if err != nil {
		conn.Close()
		return nil, err
	}
	return &probe{mux.New(conn, mux.Options{MaxBody: func() int { return maxBody }})}, nil
}

func (p *probe) close() { p.conn.Close() }

// get returns the entry that the member stores for key.
func (p *probe) get(ctx context.Context, cache, key string) (replicaState, error) {
	b := wire.AppendByte(nil, getLookup)
	b = wire.AppendBool(b, false)
	b = wire.AppendBool(b, true)
	b = wire.AppendBool(b, false)
	b = wire.AppendByte(b, 0) // read intent
	b = wire.AppendByte(b, 0) // claim mode
	b = wire.AppendString(b, cache)
	b = wire.AppendString(b, key)
	reply, err := p.conn.Call(ctx, mux.Request{Op: opGet, Body: b}, nil)
	if err != nil {
		return replicaState{}, err
	}
	switch reply.Code {
	case replyAbsent:
		return replicaState{}, nil
	case replyEntry:
		return decodeReplicaState(reply.Body)
	default:
		return replicaState{}, fmt.Errorf("unexpected reply code %d for get request", reply.Code)
	}
}

// decodeReplicaState decodes an entry from its wire format.
func decodeReplicaState(body []byte) (h replicaState, err error) {
	r := wire.NewReader(body)
	h.Found = true
	h.Flags = r.Byte()
	codecID := r.Uint16()
	write := r.Bool()
	h.Write = [2]uint64{r.Uint64(), r.Uint64()}
	h.Load = h.Write
	if !write {
		h.Load = [2]uint64{r.Uint64(), r.Uint64()}
	}
	skipTime := func() {
		if r.Uvarint() != 0 {
			r.Uint64()
		}
	}
	skipTime() // Expires
	if h.Flags&flagMetadata != 0 {
		skipTime() // StaleAt
		skipTime() // RefreshAt
		h.Tags = r.String(maxTagBytes)
	}
	if h.Flags&flagLimits != 0 {
		skipTime() // LagEnd
		r.Uint64() // AsOf
	}
	if h.Flags&flagExtended != 0 {
		r.Extensions()
	}
	value, _, err := codec.Decompress(r.Bytes(len(body)), codecID, codec.MaxCompressBytes)
	h.Value = unpad(string(value))
	return h, errors.Join(err, r.End())
}
