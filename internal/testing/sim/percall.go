package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/peercache/peercache"
)

// This file tests GetOrLoad and GetManyOrLoad.

// A LoadFault is a misbehavior of a caller, or of the load function that it brings. The
// zero value is none.
type LoadFault uint8

const (
	loadPanics   LoadFault = iota + 1 // the function panics after it has read the source
	loadCanceled                      // the caller is canceled at a random point
	loadStalls                        // the function returns its result late
	loadFails                         // the function returns an error that no other caller may get
	loadPrivate                       // the function returns a value that no other caller may get
	// loadHurried gives the caller a deadline that may be too short for the owners or for
	// the load. It also applies to callers that use the cache's loader.
	loadHurried
)

const stallTime = 600 * time.Millisecond

var faultsOfLoads = []LoadFault{loadPanics, loadCanceled, loadCanceled, loadStalls, loadFails, loadPrivate}

// perCall is like combine, but replaces the caches' loaders with a function per call. Some
// of the calls for keys that are also written misbehave.
func perCall(feature, faults func(*generator)) func(*generator) {
	return func(g *generator) {
		s := g.script
		combine(feature, faults)(g)
		s.Source.PerCall = true
		s.Loaderless = nil
		for _, calls := range append([][]Call{s.ClientNodeCalls}, s.Clients...) {
			for i := range calls {
				if calls[i].Cache == cacheMixed && g.IntN(6) == 0 {
					calls[i].Fault = faultsOfLoads[g.IntN(len(faultsOfLoads))]
				}
			}
		}
	}
}

// withShortWait changes a plan from perCall so that most loads outlast the wait of their
// callers, and many fail.
func withShortWait(plan func(*generator)) func(*generator) {
	return func(g *generator) {
		plan(g)
		g.script.MaxLoadTime = max(g.script.MaxLoadTime, 50*time.Millisecond)
		g.script.Source.ShortWait = g.between(2*time.Millisecond, g.script.MaxLoadTime/2)
		g.eachCall(func(c *Call) {
			if c.Cache == cacheMixed && g.IntN(4) == 0 {
				c.Fault = []LoadFault{loadStalls, loadFails}[g.IntN(2)]
			}
		})
	}
}

// withHurry returns plan with slower loads, and with short deadlines for a third of the
// reads of keys that are also written. These callers send direct queries.
func withHurry(plan func(*generator)) func(*generator) {
	return func(g *generator) {
		plan(g)
		s := g.script
		s.MaxLoadTime = max(s.MaxLoadTime, g.between(20*time.Millisecond, 400*time.Millisecond))
		s.Source.Hurried = true
		g.eachCall(func(c *Call) {
			if c.Cache == cacheMixed && c.Fault == 0 && g.IntN(3) == 0 {
				c.Fault = loadHurried
			}
		})
	}
}

// withBatches returns plan with batch loaders, and turns most reads into batches. A batch of
// keys that are never written has cold keys, which it shares with other clients.
func withBatches(plan func(*generator)) func(*generator) {
	return func(g *generator) {
		plan(g)
		s := g.script
		s.Source.Batched = true
		var written []string
		for k := range writtenKeys {
			written = append(written, keyName(cacheMixed, k))
		}
		for _, calls := range append([][]Call{s.ClientNodeCalls}, s.Clients...) {
			for i := range calls {
				c := &calls[i]
				if c.Kind == Clear && c.Cache == cacheMixed {
					c.Keys = written // The history records a Clear for the keys of its call.
				}
				if c.Kind != Get || !hasLoader(c.Cache) || g.IntN(3) == 0 {
					continue
				}
				c.Kind = GetMany
				c.Keys = written
				if c.Cache == cacheLoads {
					c.Keys = nil
					for k := range 12 {
						c.Keys = append(c.Keys, fmt.Sprint("cold", 3*i+k))
					}
				}
			}
		}
	}
}

// useListedErrors gives values a short TTL and a fallback, and makes the source report
// missing rows with an error from Options.Errors.
func (g *generator) useListedErrors() {
	g.script.Source = SourceScript{
		TTL: g.between(700*time.Millisecond, longWait), StaleIfError: time.Minute,
		NotFoundPercent: 30, ListsNotFound: true,
	}
	g.step(Step{After: 4 * time.Second, Action: Wait})
	g.readThroughClients([]Kind{Set, Set, Delete, Update, IfAbsent, Clear})
}

// errNoRows is the source's error for a missing key if SourceScript.ListsNotFound is set.
var errNoRows = errors.New("no rows in result set")

// privatePrefix starts the values that LoadTTL declares uncacheable.
const privatePrefix = "private "

// hurry returns the context for a read with the fault loadHurried. The timeout is between
// one round trip and half of the longest load.
func (r *caller) hurry(ctx context.Context) (context.Context, context.CancelFunc) {
	s := r.w.script
	timeout := 2*s.Delay + time.Microsecond
	if r.call.Think%3 != 0 {
		timeout += r.call.Think % (s.MaxLoadTime / 2)
	}
	r.hurriedUntil = time.Now().Add(timeout)
	return context.WithDeadline(ctx, r.hurriedUntil)
}

// ranOutOfTime reports whether err is the expected timeout of a hurried read.
func (r *caller) ranOutOfTime(err error) bool {
	if r.call.Fault != loadHurried {
		return false
	}
	// A request that could not be sent by the deadline fails with the reason.
	notSent := errors.Is(err, peercache.ErrUnavailable) && !time.Now().Before(r.hurriedUntil)
	return notSent || errors.Is(err, context.DeadlineExceeded)
}

// stall returns the time between the recorded end of the load op and the return of its
// function.
func (op *Op) stall() time.Duration {
	if op.Fault == loadStalls {
		return stallTime
	}
	return 0
}

// mayStayLocal reports whether the owners may never get the result of the load op, because
// it is a direct query, or its caller panics, is canceled or runs out of time.
func (op *Op) mayStayLocal() bool {
	return op.MayBeDirect || op.Fault == loadPanics || op.Fault == loadCanceled || op.Fault == loadHurried
}

// mayHaveQueriedDirectly reports whether read r may have got the result of the load writer without
// an answer from the owners. It then need not see a written value. The load must still be
// newer than the write.
func mayHaveQueriedDirectly(r, writer *Op) bool {
	return writer != nil && writer.MayBeDirect && writer.Node == r.Node && r.Call.Seq < writer.Call.Seq
}

// mayHaveMissedDirectly is like mayHaveQueriedDirectly for a read r that has found no
// value. A load that found no row has no value by which r could name it, so any such load
// of the same node counts that began and ended during r.
func (c *checker) mayHaveMissedDirectly(r *Op) bool {
	mayLoad := r.Kind == Get || r.Kind == GetMany
	return mayLoad && r.Value == "" && slices.ContainsFunc(c.ops, func(load *Op) bool {
		return load.isNotFound() && mayHaveQueriedDirectly(r, load) && load.Return.Seq < r.Return.Seq
	})
}

// checkPrivate checks that the private values among values are own, and reports whether
// there is any.
func (r *caller) checkPrivate(values map[string]string, own string) (found bool) {
	for key, v := range values {
		if !strings.HasPrefix(v, privatePrefix) {
			continue
		}
		found = true
		if v != own {
			r.w.violate("private value", "client %d on n%d got %q for %s", r.client, r.m.number, v, key)
		}
	}
	return found
}

// getOrLoad executes a Get or GetMany with the caller's own load function.
func (r *caller) getOrLoad(ctx context.Context, id string) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if r.call.Fault == loadCanceled {
		defer time.AfterFunc(r.call.Think%(8*r.w.script.Delay+time.Millisecond), cancel).Stop()
	}
	l := &loader{w: r.w, m: r.m, name: r.call.Cache, cache: r.cache, fault: r.call.Fault, requested: new(r.start)}
	misbehave := func() {
		switch r.call.Fault {
		case loadPanics:
			panic("bug in a load function")
		case loadStalls:
			time.Sleep(stallTime)
		}
	}
	ownErr := errors.New("connection reset")
	ownValue := privatePrefix + id
	values := make(map[string]string)
	var err error
	key := r.call.Keys[0]
	if r.call.Kind == Get {
		r.call.Keys = r.call.Keys[:1]
		start := time.Now()
		nearHits := r.cache.Stats().NearHits
		values[key], err = r.cache.GetOrLoad(ctx, key, func(ctx context.Context) (string, error) {
			defer misbehave()
			if r.call.Fault == loadFails {
				time.Sleep(r.w.script.MaxLoadTime / 2)
				return "", ownErr
			}
			if r.call.Fault == loadPrivate {
				time.Sleep(r.w.script.MaxLoadTime / 2)
				return ownValue, nil
			}
			v, err := l.load(ctx, key)
			if r.w.script.Source.ListsNotFound && errors.Is(err, peercache.ErrNotFound) {
				err = fmt.Errorf("find %s: %w", key, errNoRows)
			}
			return v, err
		})
		if err != nil { // The error may be the KeysError of a nested call.
			err = &peercache.KeysError{Errs: map[string]error{key: err}}
		}
		if time.Since(start) == 0 && !r.owns(key) && r.cache.Stats().NearHits > nearHits {
			r.w.leasedHits.Add(1)
		}
	} else {
		load := func(ctx context.Context, keys []string) (map[string]string, error) {
			defer misbehave()
			if r.call.Fault == loadFails {
				return nil, ownErr
			}
			if r.call.Fault == loadPrivate {
				rows := make(map[string]string)
				for _, key := range keys {
					rows[key] = ownValue
				}
				return rows, nil
			}
			rows, err := l.loadMany(ctx, keys)
			if r.w.script.Source.ListsNotFound && err == nil {
				err = errNoRows // It applies to the keys without a row.
			}
			return rows, err
		}
		values, err = r.cache.GetManyOrLoad(ctx, r.call.Keys, load)
	}
	panicked := r.call.Fault == loadPanics && errors.As(err, new(*peercache.PanicError))
	canceled := r.call.Fault == loadCanceled && errors.Is(err, context.Canceled)
	if r.checkPrivate(values, ownValue) || errors.Is(err, ownErr) || panicked || canceled {
		r.finish() // The caller has caused its own result.
		return
	}
	r.finishGetMany(values, err)
}
