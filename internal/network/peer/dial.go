package peer

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// local is what this node brings to a handshake over a connection.
func (p *Pool) handshakeConfig(conn net.Conn) (mux.Local, error) {
	channel, err := p.link.channelBinding(conn)
	return mux.Local{
		Self: mux.Identity{
			Cluster:     p.link.Path,
			Name:        p.Name,
			Incarnation: p.Incarnation,
			Addr:        p.Addr,
			Shards:      ring.Shards,
		},
		Secret:         p.link.Secret,
		AcceptSecrets:  p.link.AcceptSecrets,
		ChannelBinding: channel,
		Now:            p.Skew.Advertise,
	}, err
}

// dial connects to addr for a purpose. incarnation is that of the node that must be there, 0 for
// any node that answers. It takes no longer than DialTimeout, in which time that this process was
// late does not count.
func (p *Pool) dial(ctx context.Context, purpose mux.Purpose, incarnation uint64, addr string) (net.Conn, *mux.Session, error) {
	ctx, cancel := p.Awake.WithTimeout(ctx, DialTimeout)
	defer cancel()
	var claimed atomic.Bool // by the call, or by its caller, which then does not wait for it
	done := task.Call(p.Callbacks, hostDial, func() dialResult {
		d := p.connect(ctx, purpose, incarnation, addr)
		if !claimed.CompareAndSwap(false, true) && d.err == nil {
			d.conn.Close()
		}
		return d
	}, p.panics.report)
	o, ok := task.Await(ctx, done, task.ReturnGrace)
	if !ok {
		if claimed.CompareAndSwap(false, true) {
			return nil, nil, fmt.Errorf("a call of %v has not returned: %w", hostDial, context.Cause(ctx))
		}
		o = <-done
	}
	d := o.V
	switch {
	case o.Panicked != nil:
		return nil, nil, fmt.Errorf("%v: %w", hostDial, o.Panicked)
	case d.err != nil && d.conn != nil:
		p.hooks.Replaced(addr, d.err)
		return nil, nil, explainRefusal(d.err)
	case d.err != nil:
		return nil, nil, d.err
	}
	if purpose != mux.PurposeProbe {
		p.markReachable(d.session.Peer.Incarnation)
		p.hooks.CompareClock(d.session.Peer.Incarnation, d.session.ClockOffset, d.session.RTT)
	}
	return d.conn, d.session, nil
}

// hostDial is all that makes a connection: the program brings the dialer, the
// connection, and the functions of [Config].TLS.
var hostDial = task.Func{Name: "DialContext (or of TLS)"}

// dialed is what came of an attempt to connect. Beside an error conn says that
// the handshake was begun; it is closed then.
type dialResult struct {
	conn    net.Conn
	session *mux.Session
	err     error
}

// connect makes a connection and shows which node this is.
func (p *Pool) connect(ctx context.Context, purpose mux.Purpose, incarnation uint64, addr string) dialResult {
	conn, err := p.link.dialUpgraded(ctx, addr, p.Timeouts.Failure)
	if errors.Is(err, context.Canceled) && errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
		err = fmt.Errorf("dial %s: %w", addr, context.DeadlineExceeded) // see awake.WithTimeout
	}
	if err != nil {
		return dialResult{err: err}
	}
	noteDialProgress(ctx)
	local, err := p.handshakeConfig(conn)
	if err != nil {
		conn.Close()
		return dialResult{err: err}
	}
	local.OnServerHello = func() { noteDialProgress(ctx) }
	deadline, _ := ctx.Deadline()
	stop := context.AfterFunc(ctx, func() { conn.SetDeadline(time.Unix(1, 0)) })
	session, err := mux.ClientHandshake(conn, deadline, local, purpose, incarnation)
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	if err != nil {
		conn.Close()
		return dialResult{conn, nil, err}
	}
	return dialResult{session.Conn, session, nil}
}

// mostPanicsTold bounds how many panics of one function are logged.
const maxPanicsLogged = 16

// panicLog logs panics of a function that is called again and again: each text
// once.
type panicLog struct {
	log  func(*task.PanicError)
	mu   sync.Mutex
	seen map[string]struct{} // guarded by mu
}

func (l *panicLog) report(p *task.PanicError) {
	text := p.Error()
	l.mu.Lock()
	_, known := l.seen[text]
	fresh := !known && len(l.seen) < maxPanicsLogged
	if fresh {
		if l.seen == nil {
			l.seen = make(map[string]struct{})
		}
		l.seen[text] = struct{}{}
	}
	l.mu.Unlock()
	if fresh {
		l.log(p)
	}
}

// explainRefusal says what to look at when two ends do not agree.
func explainRefusal(err error) error {
	var refusal *mux.HandshakeError
	if !errors.As(err, &refusal) {
		return err
	}
	switch refusal.Code {
	case mux.Broken:
		if mux.IsHangup(err) {
			return fmt.Errorf("handshake: %w", errHangup)
		}
		if task.IsTimeout(err) {
			return fmt.Errorf("no answer: %w", os.ErrDeadlineExceeded)
		}
		return err
	case mux.RefusedSecret:
		return fmt.Errorf("%w (Config.Secret, AcceptSecrets)", err)
	case mux.RefusedChannel:
		return fmt.Errorf("%w (Config.TLS, or what ends TLS in front of a peer)", err)
	case mux.RefusedCluster:
		return fmt.Errorf("%w (Config.Path)", err)
	case mux.RefusedIncarnation:
		return fmt.Errorf("%w (another process lives at that address, or another member advertises it)", err)
	default:
		return err
	}
}

// DialCalls makes a connection for calls, small or large.
func (p *Pool) DialCalls(ctx context.Context, purpose mux.Purpose, incarnation uint64, addr string) (*mux.Conn, *mux.Session, error) {
	options := mux.Options{OnRead: p.Pauses.Guard()}
	conn, session, err := p.dial(ctx, purpose, incarnation, addr)
	if err != nil {
		return nil, nil, err
	}
	return p.newConn(conn, options), session, nil
}

// dialGossip makes a connection for gossip's packets to a member. The member
// uses one of its own to answer.
func (p *Pool) dialGossip(ctx context.Context, incarnation uint64, addr string) (*mux.Conn, error) {
	options := mux.Options{
		OnRead:       p.Pauses.Guard(),
		PacketDigest: func() uint64 { return p.View.Load().Digest },
	}
	conn, _, err := p.dial(ctx, mux.PurposeGossip, incarnation, addr)
	if err != nil {
		return nil, err
	}
	return p.newConn(conn, options), nil
}

// newConn starts the frames on a connection past its handshake.
func (p *Pool) newConn(conn net.Conn, options mux.Options) *mux.Conn {
	options.OnPanic = func(value any, stack []byte) {
		p.Error("panic while serving a peer", "panic", fmt.Sprint(value), "stack", string(stack))
	}
	options.OnClose = p.logTampered
	options.SilenceTimeout, options.SchedulerLag = p.Timeouts.Failure, p.Pauses.LagWithin
	options.MaxBody, options.ReceiveBudget, options.ReplyBudget = p.hooks.MaxBody, p.received, p.replies
	return mux.New(conn, options)
}

// tellTampered tells why a connection ended if it was tampered with.
func (p *Pool) logTampered(err error) {
	if errors.Is(err, mux.ErrTampered) && p.tampered.Allow(p.Clock, time.Minute) {
		p.Warn("somebody on the way changes what peers say to each other: such connections are closed, and made again", "err", err)
	}
}

// asksCertificates reports whether peers that connect have to show a certificate
// that somebody checks, as far as can be told.
func verifiesClientCerts(c *tls.Config) bool {
	switch {
	case c == nil:
		return false
	case c.ClientAuth == tls.RequireAndVerifyClientCert, c.GetConfigForClient != nil:
		return true
	default:
		return c.ClientAuth == tls.RequireAnyClientCert && (c.VerifyPeerCertificate != nil || c.VerifyConnection != nil)
	}
}
