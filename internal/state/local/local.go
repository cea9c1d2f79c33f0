// Package local is this process as a member of the cluster: what it says of itself, what time
// it is here, what runs here, and which members it sees.
package local

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"log/slog"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/tracing"
)

// A Member is this process as a member of the cluster: what it says of itself, what
// time it is, what runs here, and which members there are. What it holds and how it reaches
// others is no part of it.
type Member struct {
	Name, Zone  string
	Addr        string // advertised; empty for a node alone or a client
	weight      int
	Incarnation uint64
	Token       uint64 // a ring.Member's
	Status

	Tasks     *task.Group
	Ctx       context.Context // of tasks; ends at Close
	Callbacks *task.Calls
	Log       *slog.Logger
	silent    bool // the program gave no logger

	Tracer atomic.Pointer[tracing.Tracer] // nil: none

	Clock  clock.Clock
	Skew   clock.Skew
	Pauses clock.Pauses
	Awake  *clock.LagMonitor
	HLC    *version.Clock

	View     cluster.Watch
	Timeouts cluster.Timeouts
}

// A Standing is what changes of what a member says of itself.
type Status struct {
	State   atomic.Uint32 // a ring.State
	Rejoins atomic.Uint32 // a protocol.Announcement's
}

// Go runs f in a goroutine that Close waits for. f returns soon after its
// ctx ended, so it waits for no function of the program's own but by task.Call.
// After Close nothing is started and spawn returns false.
func (l *Member) Go(f func(ctx context.Context)) bool { return l.Tasks.Go(f) }

// Self returns this process as the others see it.
func (l *Member) Self() ring.Member {
	return ring.Member{
		Name: l.Name, Addr: l.Addr, Zone: l.Zone, Weight: l.weight,
		State: ring.State(l.State.Load()), Incarnation: l.Incarnation, Token: l.Token,
	}
}

// Options are what a program says of its member.
type Options struct {
	Name, Zone, Addr  string
	Weight            int
	Token             uint64        // a ring.Member's
	Interval, Timeout time.Duration // of heartbeats
	Log               *slog.Logger  // nil: silent, but for warnings
	Clock             clock.Clock
}

// New returns a member that is joining, with an incarnation of its own.
func New(o Options) *Member {
	l := &Member{
		Name: o.Name, Zone: o.Zone, Addr: o.Addr, weight: o.Weight, Token: o.Token,
		Tasks: task.NewGroup(), Callbacks: task.NewCalls(), Clock: o.Clock,
		Timeouts: cluster.NewTimeouts(o.Interval, o.Timeout),
	}
	l.Ctx = l.Tasks.Ctx()
	l.Incarnation = newIncarnation(l.Clock.Now())
	l.State.Store(uint32(ring.Joining))
	l.Skew.Init(l.Clock)
	l.HLC = &version.Clock{Now: l.Clock.Now, Bound: l.Skew.UpperBound, Incarnation: l.Incarnation}
	l.silent = o.Log == nil
	if l.silent {
		o.Log = slog.New(slog.DiscardHandler)
	}
	l.Log = l.Logger(o.Log)
	return l
}

// newIncarnation draws a number that no other start of a node has, and that
// is greater than those of earlier starts: 39 bits count 8 ms since 1970,
// 25 bits are random.
func newIncarnation(now time.Time) uint64 {
	var b [4]byte
	rand.Read(b[:]) // never fails
	random := uint64(binary.BigEndian.Uint32(b[:])) & (1<<25 - 1)
	return uint64(now.UnixMilli()/8)<<25 | random
}

// Started returns when the member of an incarnation started, by its own clock.
func StartTime(incarnation uint64) time.Time { return time.UnixMilli(int64(incarnation>>25) * 8) }

// GossipName returns a member's name in gossip: its incarnation in 16 hexadecimal digits.
func GossipName(incarnation uint64) string { return fmt.Sprintf("%016x", incarnation) }

// ParseIncarnation undoes GossipName.
func ParseIncarnation(name string) (uint64, error) {
	incarnation, err := strconv.ParseUint(name, 16, 64)
	if err != nil || GossipName(incarnation) != name {
		return 0, fmt.Errorf("peercache: %q is not the name of a member in gossip", name)
	}
	return incarnation, nil
}

// AwaitOther waits for another view than v, for a moment.
func (l *Member) AwaitViewChange(ctx context.Context, v *cluster.View) {
	ctx, cancel := context.WithTimeout(ctx, l.Timeouts.SilenceTimeout)
	defer cancel()
	defer context.AfterFunc(l.Ctx, cancel)()
	l.View.Await(ctx, func(current *cluster.View) bool { return current != v })
}
