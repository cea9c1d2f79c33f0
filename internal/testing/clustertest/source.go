package clustertest

import (
	"context"
	"sync/atomic"
	"time"
)

// Source is a data source for loaders that counts its loads.
type Source struct {
	Delay    time.Duration // of each load
	Calls    atomic.Int64
	Running  atomic.Int64
	Canceled atomic.Int64 // loads whose context ended first
	value    atomic.Pointer[string]
}

// Load returns the value given to Set, or else "value of " + key, after
// s.Takes.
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
