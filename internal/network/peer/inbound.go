package peer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"runtime/pprof"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/gossip"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
)

// Upgrade takes over the connection of a request. own says that it is of a server of the
// node's own.
func (in *Inbound) Upgrade(w http.ResponseWriter, r *http.Request, ownListener bool) {
	if rejection := checkUpgrade(r); rejection != nil {
		in.countRefused()
		rejection.write(w)
		return
	}
	if err := in.evictIfFull(); err != nil {
		in.countRefused()
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	conn, early, err := hijack(w)
	if err != nil {
		in.warnHijack.Do(func() { in.Error("peers cannot connect", "err", fmt.Errorf("%w: %w", errNoHijack, err)) })
		in.countRefused()
		return
	}
	boundUnacknowledged(conn, in.p.Timeouts.Failure)
	s := in.admission.upgraded(conn, AdmissionKey(r.RemoteAddr), ownListener)
	if s == nil {
		conn.Close() // it had to make room for another one
		return
	}
	c := &inboundConn{raw: withPrefix(conn, early), remote: r.RemoteAddr, admission: s}
	if !in.Go(func(context.Context) { in.accept(c) }) {
		in.admission.remove(s)
		conn.Close()
	}
}

// Inbound holds the connections that others made to this node.
type Inbound struct {
	*local.Member
	p          *Pool
	Hooks      InboundHooks // constant once the node serves
	Serving    atomic.Int64 // requests under way
	MaxConns   atomic.Int64 // limit on the connections of all peers
	admission  *admissionLimiter
	warnHijack sync.Once

	mu      sync.Mutex
	conns   map[*inboundConn]struct{} // guarded by mu, like all below
	refused uint64
	logged  map[string]struct{} // refusals that were logged, by host and reason
	closed  bool
}

// makeRoom sees to it that there is room for one more connection. When there is
// none, those go that are no member's, of the address that has the most, and some
// more of them so that the next find room at once.
func (in *Inbound) evictIfFull() error {
	in.mu.Lock()
	if in.closed {
		in.mu.Unlock()
		return protocol.ErrClosed
	}
	var evict []*inboundConn
	if limit := int(in.MaxConns.Load()); len(in.conns) >= limit {
		batch := max(limit/64, 1)
		if evict = in.evictableLocked(func(*inboundConn) bool { return true }); len(evict) == 0 {
			in.mu.Unlock()
			return errTooManyConns
		}
		evict = evict[:min(len(evict), batch)]
		for _, c := range evict {
			delete(in.conns, c)
		}
	}
	in.mu.Unlock()
	for _, c := range evict {
		abortConn(c.raw)
	}
	return nil
}

// greediestLocked returns connections that proved themselves and are no member's,
// as far as pick wants them, of the address that has the most; the oldest first.
func (in *Inbound) evictableLocked(pick func(*inboundConn) bool) []*inboundConn {
	v := in.View.Load()
	byAddress := make(map[string][]*inboundConn)
	for c := range in.conns {
		if _, member := v.Find(c.peer.Incarnation); c.authenticated && !member && !c.evicted && pick(c) {
			byAddress[c.admission.address] = append(byAddress[c.admission.address], c)
		}
	}
	var largest []*inboundConn
	for _, conns := range byAddress {
		if len(conns) > len(largest) {
			largest = conns
		}
	}
	slices.SortFunc(largest, func(a, b *inboundConn) int { return a.admission.start.Compare(b.admission.start) })
	return largest
}

// Watch tells the door of connections on a listener of the node's own. It is a
// hook of [http.Server].
func (in *Inbound) ConnState(conn net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		in.admission.add(conn, AdmissionKey(remoteAddr(conn)), true)
	case http.StateClosed:
		in.admission.closed(conn)
	}
}

// accept shakes hands over a connection that was upgraded, and puts it to its
// purpose.
func (in *Inbound) accept(c *inboundConn) {
	in.mu.Lock()
	if in.closed {
		in.mu.Unlock()
		in.admission.remove(c.admission)
		c.raw.Close()
		return
	}
	in.conns[c] = struct{}{}
	in.mu.Unlock()

	err := confirmUpgrade(c.raw)
	if err == nil {
		err = in.handshake(c)
	}
	in.admission.remove(c.admission)
	if err == nil {
		err = in.serveConn(c)
	}
	if err != nil {
		in.untrack(c)
		c.raw.Close()
		in.countRefused()
		in.logRefused(c.remote, err)
	}
}

func (in *Inbound) countRefused() {
	in.mu.Lock()
	in.refused++
	in.mu.Unlock()
}

// tellRefused logs that a connection was refused: the first from a host for a
// reason where it is seen, those that follow where they do not alarm.
func (in *Inbound) logRefused(remote string, err error) {
	level, code, from := slog.LevelInfo, mux.Broken, mux.Identity{}
	var refusal *mux.HandshakeError
	if errors.As(err, &refusal) {
		code, from = refusal.Code, refusal.Peer
	}
	host, _, splitErr := net.SplitHostPort(remote)
	if splitErr != nil {
		host = remote
	}
	kind := fmt.Sprintf("%s %d", host, code)
	in.mu.Lock()
	if _, known := in.logged[kind]; known {
		level = slog.LevelDebug
	} else {
		if len(in.logged) >= maxRefusalsLogged {
			clear(in.logged)
		}
		in.logged[kind] = struct{}{}
	}
	in.mu.Unlock()
	var peer slog.Attr   // which is not logged when it is zero
	if from.Name != "" { // else it has not come so far as to say
		peer = slog.String("peer", MemberOf(from).String())
	}
	if code == mux.RefusedSecret && level != slog.LevelDebug { // somebody has to mend that, here or there
		in.Warn("incoming connection refused", "remote", remote, "err", explainRefusal(err), peer)
		return
	}
	in.Log.Log(in.Ctx, level, "incoming connection refused", "remote", remote, "err", explainRefusal(err), peer)
}

// shakeHands finds out which node made a connection and for what.
func (in *Inbound) handshake(c *inboundConn) error {
	local, err := in.p.handshakeConfig(c.raw)
	if err != nil {
		return err
	}
	session, err := mux.ServerHandshake(c.raw, c.admission.start.Add(AuthTimeout), local, func(_ mux.Identity, purpose mux.Purpose) error {
		return in.Hooks.CheckPurpose(purpose)
	})
	if err != nil {
		return err
	}
	in.p.markReachable(session.Peer.Incarnation)
	_, member := in.View.Load().Find(session.Peer.Incarnation)
	if member {
		in.admission.addMemberConns(c.admission.address, 1)
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	c.peer, c.purpose, c.session = session.Peer, session.Purpose, session.Conn
	c.authenticated, c.member = true, member
	return nil
}

func (in *Inbound) untrack(c *inboundConn) {
	in.mu.Lock()
	delete(in.conns, c)
	member := c.member
	c.member = false
	in.mu.Unlock()
	if member {
		in.admission.addMemberConns(c.admission.address, -1)
	}
}

// putToUse starts what a connection that proved itself is for.
func (in *Inbound) serveConn(c *inboundConn) error {
	var evict *inboundConn
	switch c.purpose {
	case mux.PurposeProbe:
		in.untrack(c)
		return c.raw.Close()
	case mux.PurposeStream:
		g := in.Hooks.Gossip()
		if g == nil {
			return ErrNotAnnounced
		}
		evict = in.enforcePeerLimit(c, maxStreamsPerPeer)
		g.Stream(&streamConn{Conn: c.session, closed: sync.OnceFunc(func() { in.untrack(c) })})
	default:
		options := mux.Options{OnRead: in.Pauses.Guard()}
		if c.purpose == mux.PurposeGossip {
			g := in.Hooks.Gossip()
			if g == nil {
				return ErrNotAnnounced
			}
			from := gossip.Peer{Name: local.GossipName(c.peer.Incarnation), Addr: c.peer.Addr}
			var age packetAge
			options.OnPacket = func(stamped []byte, digest uint64) {
				if packet, ok := age.fresh(in.Clock.Elapsed(), stamped); ok {
					in.Hooks.ObserveDigest(c.peer, digest)
					g.Packet(from, packet)
				}
			}
		} else {
			if c.purpose == mux.PurposeCalls {
				options.Fast = func(req *mux.Request) (mux.Reply, bool) { return in.Hooks.Fast(&c.peer, req) }
			}
			labels := newLabels(c.peer.Name)
			options.Serve = func(ctx context.Context, req mux.Request, progress func(mux.Reply) bool) (reply mux.Reply) {
				pprof.Do(withNested(ctx, c.purpose), labels.forOp(req.Op), func(ctx context.Context) {
					reply = in.Hooks.Serve(ctx, c.peer, req, progress)
				})
				return reply
			}
		}
		evict = in.enforcePeerLimit(c, MaxPerPeer)
		conn := in.p.newConn(c.session, options)
		in.mu.Lock()
		c.conn = conn
		closed := in.closed
		in.mu.Unlock()
		if closed {
			conn.Abort(protocol.ErrClosed)
		}
		if !in.Go(func(context.Context) {
			<-conn.Done()
			conn.Close()
			in.untrack(c)
		}) {
			conn.Close()
			in.untrack(c)
		}
	}
	if evict != nil {
		abortConn(evict.raw)
	}
	return nil
}

// admit returns the oldest connection of the same peer for the same purpose if there are too many
// with c: it is most likely a dead one. Of streams it returns one of another peer that is no member
// if all such peers together have too many.
func (in *Inbound) enforcePeerLimit(c *inboundConn, limit int) (evict *inboundConn) {
	in.mu.Lock()
	defer in.mu.Unlock()
	count, streams := 0, 0
	for other := range in.conns {
		if other.purpose != c.purpose || other.evicted {
			continue
		}
		streams++
		if other.peer.Incarnation != c.peer.Incarnation {
			continue
		}
		count++
		if other != c && (evict == nil || other.admission.start.Before(evict.admission.start)) {
			evict = other
		}
	}
	if count <= limit {
		evict = nil
		if c.purpose == mux.PurposeStream && streams > maxStreams {
			if conns := in.evictableLocked(func(o *inboundConn) bool { return o != c && o.purpose == mux.PurposeStream }); len(conns) > 0 {
				evict = conns[0]
			}
		}
	}
	if evict != nil {
		evict.evicted = true
	}
	return evict
}

// Drain answers the requests under way and takes no more.
func (in *Inbound) Drain(ctx context.Context) error {
	in.mu.Lock()
	var conns []*mux.Conn
	for c := range in.conns {
		if c.conn != nil && (c.purpose == mux.PurposeCalls || c.purpose == mux.PurposeBulk) {
			conns = append(conns, c.conn)
		}
	}
	in.mu.Unlock()
	var wg sync.WaitGroup
	for _, conn := range conns {
		wg.Go(func() { conn.Drain(ctx) })
	}
	wg.Wait()
	return ctx.Err()
}

// sinceBulk returns how long ago something came over the connections for bulk that a
// member made.
func (in *Inbound) sinceBulk(incarnation uint64) time.Duration {
	in.mu.Lock()
	defer in.mu.Unlock()
	since := time.Hour
	for c := range in.conns {
		if c.conn != nil && c.purpose == mux.PurposeBulk && c.peer.Incarnation == incarnation {
			since = min(since, c.conn.SinceLastRead())
		}
	}
	return since
}

// BulkSent returns how many bytes went out over the connections for bulk that there
// are.
func (in *Inbound) BulkSent() (sent int64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for c := range in.conns {
		if c.conn != nil && c.purpose == mux.PurposeBulk {
			sent += c.conn.Stats().BytesOut
		}
	}
	return sent
}

// CloseAll breaks all connections, those in the handshake included.
func (in *Inbound) CloseAll() {
	in.mu.Lock()
	conns := slices.Collect(maps.Keys(in.conns))
	in.mu.Unlock()
	for _, c := range conns {
		abortConn(c.raw)
	}
}

// Follow breaks the connections of members that are lost. They make new ones if
// they are there after all, and those of before may be deaf.
func (in *Inbound) ViewChanged(before, after *cluster.View) {
	in.admission.updateMembers(after)
	lost := after.Lost(before)
	if len(lost) == 0 {
		return
	}
	in.mu.Lock()
	var conns []*inboundConn
	for c := range in.conns {
		if slices.Contains(lost, c.peer.Incarnation) {
			conns = append(conns, c)
		}
	}
	in.mu.Unlock()
	for _, c := range conns {
		abortConn(c.raw)
	}
}

// Close ends all connections from others, and takes none any more.
func (in *Inbound) Close() {
	in.mu.Lock()
	in.closed = true
	in.mu.Unlock()
	in.CloseAll()
}

// hears reports whether a member has a connection to this node. Those of a
// process that has just ended break within moments, which are waited for.
func (in *Inbound) hasConnFrom(ctx context.Context, incarnation uint64) bool {
	until := time.Now().Add(hangupGrace)
	for {
		open := false
		in.mu.Lock()
		for c := range in.conns {
			open = open || c.conn != nil && c.peer.Incarnation == incarnation
		}
		in.mu.Unlock()
		if !open || ctx.Err() != nil || time.Now().After(until) {
			return open
		}
		task.Sleep(ctx, time.Millisecond)
	}
}

// Counts returns how many connections there are: those that have not proved themselves, and
// all that were taken over from HTTP.
func (in *Inbound) Counts() (unauthenticated, all int) {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.admission.size(), len(in.conns)
}

// RefusedCount returns how many connections were refused.
func (in *Inbound) RefusedCount() uint64 {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.refused
}

// InboundHooks say what becomes of connections.
type InboundHooks struct {
	CheckPurpose  func(purpose mux.Purpose) error                              // why none for a purpose is taken now; nil: one is
	Gossip        func() *gossip.Gossip                                        // nil: the node is not announced
	ObserveDigest func(from mux.Identity, digest uint64)                       // hears by which tables a packet was sent
	Fast          func(from *mux.Identity, req *mux.Request) (mux.Reply, bool) // answers what takes no waiting
	Serve         func(ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool) mux.Reply
}

type inboundConn struct {
	raw           net.Conn
	session       net.Conn // what the conversation goes on over when the handshake is over
	remote        string
	admission     *unauthConn // what it is to the door; its address stays
	conn          *mux.Conn   // nil during the handshake, and for streams
	peer          mux.Identity
	purpose       mux.Purpose
	authenticated bool // the handshake is over
	member        bool // it was a member's then
	evicted       bool // it is about to be broken
}

func newInbound(p *Pool) *Inbound {
	in := &Inbound{Member: p.Member, p: p, admission: newAdmissionLimiter(), conns: make(map[*inboundConn]struct{}), logged: make(map[string]struct{})}
	in.MaxConns.Store(maxInbound)
	return in
}

var errTooManyConns = errors.New("peercache: too many connections")

var ErrNotAnnounced = errors.New("peercache: this node is not yet a part of the cluster")

// streamConn tells when gossip is done with a stream.
type streamConn struct {
	net.Conn
	closed func()
}

// Close implements [net.Conn].
func (c *streamConn) Close() error {
	c.closed()
	return c.Conn.Close()
}

// Bounds on what others can make a node hold; those on strangers are the door's.
const (
	MaxPerPeer        = 4 // connections of one peer for one purpose; a new one beyond ends the oldest
	maxStreamsPerPeer = 16
	maxInbound        = 1 << 14               // connections of all peers
	maxStreams        = gossip.MaxStreams / 2 // of peers that are no members
	hangupGrace       = 50 * time.Millisecond // what the connections of a process that ended take to break
	maxRefusalsLogged = 256                   // kinds of refused connections that were logged
)

// Sign puts into a reply what every reply tells: what time it is here, and how much is
// under way.
func (in *Inbound) SetReplyFields(reply *mux.Reply) {
	reply.Fields.Clock = in.HLC.Read()
	reply.Fields.Load = uint64(in.Serving.Load()) + 1
}
