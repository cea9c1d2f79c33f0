package membership

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A node that is no part of the cluster, a client or one that has not yet announced itself,
// learns the members from one of them: it asks a member, which answers when its view differs from
// what the asker has, or after relayHold.

const (
	viewPollHold    = time.Second     // how long a member keeps the question when nothing changes
	viewPollTimeout = 3 * time.Second // how long the asker waits before it asks another member
	viewPollRetry   = 200 * time.Millisecond
	viewPollRounds  = 2 // how often all members that the asker knows are asked in vain before it forgets them
)

// ServeView answers a question for the view: the hash of what the asker has.
func (ms *Membership) ServeView(ctx context.Context, req mux.Request) mux.Reply {
	known, err := protocol.ReadDigest(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ctx, cancel := context.WithTimeout(ctx, viewPollHold)
	defer cancel()
	var body []byte
	if !ms.local.View.Await(ctx, func(v *cluster.View) bool {
		body = v.Encoded()
		return xxhash.Sum64(body) != known
	}) {
		return mux.Reply{Code: protocol.ReplyUnchanged}
	}
	return mux.Reply{Body: body}
}

// askView asks over conn and keeps the answer. It returns the hash of what
// this node knows then.
func (ms *Membership) fetchView(ctx context.Context, conn *mux.Conn, known uint64) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, viewPollTimeout)
	defer cancel()
	reply, err := conn.Call(ctx, mux.Request{Op: protocol.OpView, Body: protocol.EncodeDigest(known)}, nil)
	switch {
	case err != nil:
		return 0, err
	case reply.Code == protocol.ReplyUnchanged:
		return known, nil
	case reply.Code != protocol.ReplyOK:
		return 0, fmt.Errorf("peercache: question for the members: %v", protocol.ReplyText(reply.Code))
	}
	members, err := protocol.DecodeMembers(reply.Body, peer.CheckDialable)
	if err != nil {
		return 0, err
	}
	ms.polled.Store(&members)
	ms.hooks.Wake()
	return xxhash.Sum64(reply.Body), nil
}

// joinRelayed fetches the members from the one that answers at addr.
func (ms *Membership) fetchViewFrom(ctx context.Context, addr string) error {
	conn, _, err := ms.peers.DialCalls(ctx, mux.PurposeCalls, 0, addr)
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = ms.fetchView(ctx, conn, 0)
	return err
}

// followRelayed keeps the members up to date through one of them after the
// other, until ctx ends or the node announced itself.
func (ms *Membership) pollView(ctx context.Context) {
	failed := make(map[uint64]bool) // those asked in this round, until the connection broke
	rounds := 0                     // in which no member answered
	for ctx.Err() == nil && !ms.announced.Load() {
		members := ms.peers.Members()
		if len(members) == 0 {
			ms.local.View.Await(ctx, func(*cluster.View) bool { return len(ms.peers.Members()) > 0 || ms.announced.Load() })
			continue
		}
		members = slices.DeleteFunc(members, func(m ring.Member) bool { return failed[m.Incarnation] })
		if len(members) == 0 {
			clear(failed)
			if rounds++; rounds > viewPollRounds {
				// No member that this node knows is there: begin again with the seeds.
				rounds = 0
				ms.polled.Store(nil)
				ms.hooks.Refresh(ctx)
				ms.discovery.wakeUp()
			}
			continue
		}
		m := members[rand.N(len(members))]
		if err := ms.pollMember(ctx, m); err != nil {
			ms.local.Log.Debug("a member does not send the list of members", "peer", m.String(), "err", err)
		} else {
			rounds = 0
			clear(failed)
		}
		failed[m.Incarnation] = true
		task.Sleep(ctx, task.Jitter(viewPollRetry))
	}
}

// followMember asks one member again and again until it fails or is gone. It
// returns nil when it answered at least once.
func (ms *Membership) pollMember(ctx context.Context, m ring.Member) error {
	var known uint64
	for responses := 0; ; responses++ {
		conn, err := ms.peers.Conn(ctx, m)
		if err == nil {
			known, err = ms.fetchView(ctx, conn, known)
		}
		if conn != nil && errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil && conn.SinceLastRead() >= viewPollTimeout {
			conn.Abort(err) // it is silent: a new connection may do better
		}
		if ctx.Err() != nil || ms.announced.Load() {
			return nil
		}
		if err != nil && responses > 0 {
			return nil
		}
		if err != nil {
			return err
		}
	}
}
