package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	failoverKeys = 10_000
	failoverRate = 2 // Gets per millisecond
	failoverSlow = 250 * time.Millisecond
)

// failoverSection measures how the failure of one member affects requests on a
// surviving member.
func failoverSection() *Section {
	s := &Section{
		Name:  "failover",
		Title: "Failover",
		Text: "Three processes cache 10,000 keys. One process issues 2,000 Gets per second, " +
			"each with a one-second timeout, while another is killed (kill -9) or suspended " +
			"(SIGSTOP). Reloads are keys that had to be loaded again after the failure. " +
			"Caches that support writes also receive 200 Sets per second.",
		Columns: []Column{
			{Figure: "failed", Heading: "failed Gets", NoRatio: true},
			{Figure: "reloads", Heading: "reloads", NoRatio: true},
			{Figure: "worst", Heading: "slowest Get, ms", Digits: 1, NoRatio: true},
			{Figure: "late", Heading: fmt.Sprintf("Gets over %d ms", failoverSlow.Milliseconds()), NoRatio: true},
			{Figure: "failed sets", Heading: "failed Sets", NoRatio: true},
			{Figure: "worst set", Heading: "slowest Set, ms", Digits: 1, NoRatio: true},
		},
		Measure: measureFailover,
		Serve: func(contender string, args []string) error {
			name, _, _ := strings.Cut(contender, ",")
			return serveMember(name, args)
		},
	}
	faults := []string{"kill -9"}
	if stopSignal != nil {
		faults = append(faults, "SIGSTOP")
	}
	for _, fault := range faults {
		for _, t := range clusterTypes() {
			s.Contenders = append(s.Contenders, t.Name+", "+fault)
		}
	}
	return s
}

func measureFailover(contender string, set Settings) (f Figures, err error) {
	name, fault, _ := strings.Cut(contender, ", ")
	t, err := clusterTypeByName(name)
	if err != nil {
		return nil, err
	}
	s, err := startCluster("failover", t, 0)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.stop()) }()
	keys := failoverKeys
	before := 2 * time.Second
	after := 8 * time.Second
	if set.Quick {
		keys = 500
		before = 200 * time.Millisecond
		after = 500 * time.Millisecond
	}
	if err := warm(s.local, keys, name != linearizableType); err != nil {
		return nil, err
	}
	time.Sleep(time.Second) // wait for the last keys to be replicated
	loads := s.origin.loads.Load()

	victim := s.servers[0]
	defer victim.kill()
	faultTimer := time.AfterFunc(before, func() {
		signal := os.Kill
		if fault == "SIGSTOP" {
			signal = stopSignal
		}
		_ = victim.cmd.Process.Signal(signal)
	})
	defer faultTimer.Stop()
	f = generateLoad(s.local, keys, before+after)
	f["reloads"] = float64(s.origin.loads.Load() - loads)
	return f, nil
}

// warm populates the cache by reading each key once, or by writing it if the
// cache has no loader.
func warm(g Getter, keys int, hasLoader bool) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var next atomic.Int64
	errs := make([]error, peerConcurrency)
	var wg sync.WaitGroup
	for i := range errs {
		wg.Go(func() {
			for k := next.Add(1); k <= int64(keys) && errs[i] == nil; k = next.Add(1) {
				key := numberedKey(int(k) - 1).Name
				if hasLoader {
					_, errs[i] = g.Get(ctx, key)
				} else {
					errs[i] = g.(Setter).Set(ctx, key)
				}
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// callStats counts failed and slow calls and tracks the highest latency.
type callStats struct {
	failed, slow atomic.Int64
	worst        atomic.Int64 // highest latency, in nanoseconds
}

func (t *callStats) call(timeout time.Duration, f func(ctx context.Context) error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	start := time.Now()
	if f(ctx) != nil {
		t.failed.Add(1)
	}
	took := time.Since(start)
	if took > failoverSlow {
		t.slow.Add(1)
	}
	old := t.worst.Load()
	for int64(took) > old && !t.worst.CompareAndSwap(old, int64(took)) {
		old = t.worst.Load()
	}
}

// generateLoad issues Gets at a fixed rate without waiting for earlier calls to
// finish. If g is a Setter, it also issues one Set per ten Gets.
func generateLoad(g Getter, keys int, length time.Duration) Figures {
	var gets, sets callStats
	var wg sync.WaitGroup
	setter, canSet := g.(Setter)
	start := time.Now()
	for i := 0; time.Since(start) < length; i++ {
		time.Sleep(time.Until(start.Add(time.Duration(i/failoverRate) * time.Millisecond)))
		wg.Go(func() {
			gets.call(time.Second, func(ctx context.Context) error {
				_, err := g.Get(ctx, numberedKey(i*7919%keys).Name)
				return err
			})
		})
		if canSet && i%10 == 0 {
			wg.Go(func() {
				sets.call(5*time.Second, func(ctx context.Context) error {
					return setter.Set(ctx, numberedKey(i*7907%keys).Name)
				})
			})
		}
	}
	wg.Wait()
	f := Figures{
		"failed": float64(gets.failed.Load()),
		"late":   float64(gets.slow.Load()),
		"worst":  float64(gets.worst.Load()) / 1e6,
	}
	if canSet {
		f["failed sets"] = float64(sets.failed.Load())
		f["worst set"] = float64(sets.worst.Load()) / 1e6
	}
	return f
}
