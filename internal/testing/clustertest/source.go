package clustertest

import (
	"context"
	"sync/atomic"
	"time"
)

// A Source is a fake data source that counts the calls to its Load method.
type Source struct {
	Delay    time.Duration // duration of each load
	Calls    atomic.Int64
	Running  atomic.Int64
	Canceled atomic.Int64 // number of loads whose context was canceled
	value    atomic.Pointer[string]
}

// Load waits for s.Delay and returns the value passed to Set, or "value of " +
// key if Set has not been called.
func (s *Source) Load(ctx context.Context, key string) (string, error) {
	s.Calls.Add(1)
	s.Running.Add(1)
	defer s.Running.Add(-1)
	value := "value of " + key
	if v := s.value.Load(); v != nil {
		value = *v
	}
	select {
	case <-time.After(s.Delay):
		return value, nil
	case <-ctx.Done():
		s.Canceled.Add(1)
		return "", ctx.Err()
	}
}

// Set makes later loads return v for every key.
func (s *Source) Set(v string) { s.value.Store(&v) }

// EchoKey is a loader that returns "value of " + key.
func EchoKey(_ context.Context, key string) (string, error) { return "value of " + key, nil }
