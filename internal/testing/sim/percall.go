package sim

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache"
)

// This file tests GetOrLoad and GetManyOrLoad.

// A LoadFault is a misbehavior of a caller that brings its own load function. The zero
// value is none.
type LoadFault uint8

const (
	loadPanics   LoadFault = iota + 1 // the function panics after it has read the source
	loadCanceled                      // the caller is canceled at a random point
	loadStalls                        // the function returns its result late
	loadFails                         // the function returns an error that no other caller may get
)

const stallTime = 600 * time.Millisecond

var faultsOfLoads = []LoadFault{loadPanics, loadCanceled, loadCanceled, loadStalls, loadFails}

// perCall is like combine, but replaces the caches' loaders with a function per call. Some
// of the calls for keys that are also written misbehave.
func perCall(feature, faults func(*generator)) func(*generator) {
	return func(g *generator) {
		s := g.script
		combine(feature, faults)(g)
		s.Source.PerCall, s.Loaderless = true, nil
		for _, calls := range append([][]Call{s.ClientNodeCalls}, s.Clients...) {
			for i := range calls {
				if calls[i].Cache == cacheMixed && g.IntN(6) == 0 {
					calls[i].Fault = faultsOfLoads[g.IntN(len(faultsOfLoads))]
				}
			}
		}
	}
}

// withHedges changes a plan from perCall so that most loads are hedged, and many fail.
func withHedges(plan func(*generator)) func(*generator) {
	return func(g *generator) {
		plan(g)
		g.script.MaxLoadTime = max(g.script.MaxLoadTime, 50*time.Millisecond)
		g.script.Source.HedgeAfter = g.between(2*time.Millisecond, g.script.MaxLoadTime/2)
		g.eachCall(func(c *Call) {
			if c.Cache == cacheMixed && g.IntN(4) == 0 {
				c.Fault = []LoadFault{loadStalls, loadFails}[g.IntN(2)]
			}
		})
	}
}

// getOrLoad executes a Get or GetMany with the caller's own load function.
func (r *caller) getOrLoad(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if r.call.Fault == loadCanceled {
		defer time.AfterFunc(r.call.Think%(8*r.w.script.Delay+time.Millisecond), cancel).Stop()
	}
	l := &loader{w: r.w, m: r.m, name: r.call.Cache, cache: r.cache}
	misbehave := func() {
		switch r.call.Fault {
		case loadPanics:
			panic("bug in a load function")
		case loadStalls:
			time.Sleep(stallTime)
		}
	}
	ownErr := errors.New("connection reset")
	values := make(map[string]string)
	var err error
	if key := r.call.Keys[0]; r.call.Kind == Get {
		r.call.Keys = r.call.Keys[:1]
		start, nearHits := time.Now(), r.cache.Stats().NearHits
		values[key], err = r.cache.GetOrLoad(ctx, key, func(ctx context.Context) (string, error) {
			defer misbehave()
			if r.call.Fault == loadFails {
				time.Sleep(r.w.script.MaxLoadTime / 2)
				return "", ownErr
			}
			return l.load(ctx, key)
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
			return l.loadMany(ctx, keys)
		}
		values, err = r.cache.GetManyOrLoad(ctx, r.call.Keys, load)
	}
	if errors.Is(err, ownErr) || r.call.Fault == loadPanics && errors.As(err, new(*peercache.PanicError)) ||
		r.call.Fault == loadCanceled && errors.Is(err, context.Canceled) {
		r.finish() // The caller has caused its own error.
		return
	}
	r.finishGetMany(values, err)
}
