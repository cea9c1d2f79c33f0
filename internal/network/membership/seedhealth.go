package membership

import (
	"errors"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

// Seeds fail in every healthy cluster. They list members that have not started
// yet or have left, and DNS lags behind both events. The log and the status page
// therefore report a failed seed only if it points to a fault:
//
//	At the seed's address                        Reported
//	a server that this node cannot join          at once
//	a member has left                            never
//	a member was declared dead, and is silent    at once
//	a member was declared dead, other errors     after alonePeriod
//	connection refused, or no such name          never
//	any other failure                            after seedErrorDelay
//
// A node that has been alone for alonePeriod reports every failure, unless it is
// a member whose last peer has left gracefully.

const (
	// seedErrorDelay is how long an address may fail before it is reported. It
	// allows for DNS caches and registries that still list a removed host.
	seedErrorDelay = 2 * time.Minute
	// aloneWarnInterval is the minimum time between warnings that this node cannot
	// reach the cluster.
	aloneWarnInterval = time.Minute
)

// A departure is the way in which the last member at an address disappeared.
type departure int

const (
	noDeparture departure = iota // this node has seen no member disappear
	leftGracefully
	declaredDead
)

// An addrHistory records the last departure and the failed joins at an address that has no member.
type addrHistory struct {
	departure    departure
	failingSince time.Time // first of the consecutive failures, or zero
	updated      time.Time // time of the departure or of the last attempt
}

// A seedProblem is a failure of a seed that an operator should know about.
type seedProblem struct {
	seed  string
	err   error
	level slog.Level
}

// seedHealth decides which failures of discovery are problems, and logs them. It
// is safe for concurrent use.
type seedHealth struct {
	ms *Membership

	// mu guards the fields below.
	mu         sync.Mutex
	addrs      map[string]addrHistory
	problems   []seedProblem // problems of the last round
	aloneSince time.Time     // when this node started or last lost a peer
	peerLeft   bool          // whether the peers that were lost last left gracefully
	loggedAt   time.Time     // when "no member reachable" was last logged, or zero
	warned     bool          // whether that record was a warning
}

func newSeedHealth(ms *Membership) *seedHealth {
	return &seedHealth{ms: ms, addrs: make(map[string]addrHistory), aloneSince: time.Now()}
}

// viewChanged records the addresses at which members have appeared or disappeared.
func (h *seedHealth) viewChanged(before, after *cluster.View) {
	now := time.Now()
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, m := range after.MemberChanges(before) {
		if m.New != nil {
			continue
		}
		how := declaredDead
		if m.Old.State == ring.Leaving {
			how = leftGracefully
		}
		h.addrs[m.Old.Addr] = addrHistory{departure: how, updated: now}
		h.aloneSince = now
		h.peerLeft = len(after.Lost(before)) == 0
	}
	for _, m := range after.Members {
		delete(h.addrs, m.Addr)
	}
}

// observe logs the new problems among the results of a discovery round.
// discoverErr is the error of Config.Discover, and alone reports whether this
// node knows no other member.
func (h *seedHealth) observe(results []seedResult, discoverErr error, alone bool) {
	now := time.Now()
	h.mu.Lock()
	defer h.mu.Unlock()
	expectsPeers := alone && (h.ms.cfg.Client || !h.peerLeft)
	isolated := expectsPeers && now.Sub(h.aloneSince) >= alonePeriod

	failures := []error{discoverErr}
	var problems []seedProblem
	for _, r := range results {
		failures = append(failures, r.Err)
		if r.Err == nil {
			failures = append(failures, r.joinErrs...)
		}
		p := h.checkLocked(r, alone, isolated, now)
		if p.err == nil {
			continue
		}
		problems = append(problems, p)
		isSame := func(old seedProblem) bool { return old.seed == p.seed && sameError(old.err, p.err) }
		if !slices.ContainsFunc(h.problems, isSame) {
			h.ms.local.Log.Log(h.ms.local.Ctx, p.level, "failed to join seed", "seed", p.seed, "err", p.err)
		}
	}
	h.problems = problems
	maps.DeleteFunc(h.addrs, func(_ string, a addrHistory) bool { return now.Sub(a.updated) > seedErrorDelay })

	isWarning := func(p seedProblem) bool { return p.level == slog.LevelWarn }
	switch summary := summarize(failures); {
	case !alone:
		h.loggedAt = time.Time{}
		h.warned = false
	case summary == "":
	case isolated || slices.ContainsFunc(problems, isWarning) || (discoverErr != nil && !isNotFound(discoverErr)):
		if !h.warned || now.Sub(h.loggedAt) >= aloneWarnInterval {
			h.loggedAt = now
			h.warned = true
			h.ms.local.Warn(h.aloneMessage(), "err", summary)
		}
	case expectsPeers && h.loggedAt.IsZero() && h.ms.seedWait.pending() == nil:
		h.loggedAt = now
		h.ms.local.Log.Info(h.aloneMessage(), "err", summary)
	}
}

// checkLocked updates the history of a seed's addresses, and returns the seed's
// problem. The problem's err is nil if there is none. If isolated is true, every
// failure is a problem. h.mu must be held.
func (h *seedHealth) checkLocked(r seedResult, alone, isolated bool, now time.Time) seedProblem {
	var errs []error
	if r.Err != nil && len(r.addrs) == 0 && (isolated || !isNotFound(r.Err)) {
		errs = append(errs, r.Err)
	}
	level := slog.LevelWarn
	for i, addr := range r.addrs {
		err := r.joinErrs[i]
		a := h.addrs[addr]
		a.updated = now
		if err == nil {
			a.failingSince = time.Time{}
		} else if a.failingSince.IsZero() {
			a.failingSince = now
		}
		h.addrs[addr] = a
		switch {
		case err == nil:
		case isolated:
			errs = append(errs, err)
		// If a name also leads to a peer, the error may come from another service
		// that has taken over an address which DNS still lists.
		case isMisconfigured(err) && (alone || r.Err != nil):
			errs = append(errs, err)
		case a.isProblem(err, now):
			errs = append(errs, err)
			if !r.dynamic && a.departure == noDeparture {
				// Config.Join may list a host that was removed before this node started.
				level = slog.LevelInfo
			}
		}
	}
	return seedProblem{seed: r.Addr, err: errors.Join(errs...), level: level}
}

// isProblem reports whether err, the latest failure at the address, cannot be
// explained by a member that is starting or has left.
func (a addrHistory) isProblem(err error, now time.Time) bool {
	elapsed := now.Sub(a.failingSince)
	switch a.departure {
	case leftGracefully:
		return false
	case declaredDead:
		return task.IsTimeout(err) || elapsed >= alonePeriod
	default:
		return !sockerr.IsRefused(err) && !isNotFound(err) && elapsed >= seedErrorDelay
	}
}

// aloneMessage returns the log message of a node that reaches no other member.
func (h *seedHealth) aloneMessage() string {
	switch ms := h.ms; {
	case ms.cfg.Client:
		return "no member reachable; client will load values locally"
	case ms.seedWait.pending() != nil || ms.cfg.MinClusterSize > 1:
		return "no member reachable"
	default:
		return "no member reachable; running as a single-node cluster"
	}
}

// current returns the seeds that had a problem in the last round.
func (h *seedHealth) current() (seeds []Seed) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, p := range h.problems {
		seeds = append(seeds, Seed{Addr: p.seed, Err: p.err})
	}
	return seeds
}

// isMisconfigured reports whether err, the error of a join, will persist until a
// setting or the application's code is changed.
func isMisconfigured(err error) bool {
	return peer.IsRejection(err) || peer.IsForeignServer(err) ||
		errors.Is(err, errBadAdvertise) || errors.As(err, new(*task.PanicError))
}

// isNotFound reports whether err means that a name has no addresses. That is
// normal until the first process behind the name has been published.
func isNotFound(err error) bool {
	dns, ok := errors.AsType[*net.DNSError](err)
	return (ok && dns.IsNotFound) || errors.Is(err, errNoAddresses)
}

// summarize returns the messages of the non-nil errors as one line.
func summarize(errs []error) string {
	var messages []string
	for _, err := range errs {
		if err != nil {
			messages = append(messages, err.Error())
		}
	}
	if len(messages) == 0 {
		return ""
	}
	return protocol.ErrorText(strings.Join(slices.Compact(messages), "; "))
}
