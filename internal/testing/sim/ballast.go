package sim

import (
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// Ballast is a set of large values in cacheStore that make shard transfers take seconds.
// It is written before the first step, and checked like all other values.

const (
	ballastPrefix = "ballast"
	ballastCount  = 360
	// fullBallastCount replaces ballastCount if the stores are full. With fewer values, the
	// shares of the nodes would differ too much.
	fullBallastCount = 2400
	// ballastRate is the bandwidth of each link, in bytes per second.
	ballastRate = 128 << 10
	// ballastBuffer is the buffer size of each connection. Heartbeats would queue behind a
	// transfer for seconds in a buffer of the default size.
	ballastBuffer = 16 << 10
)

// ballastKeys returns the keys of the script's ballast.
func (s *Script) ballastKeys() []string {
	if s.BallastSize == 0 {
		return nil
	}
	if s.IsFull {
		return numberedKeys(ballastPrefix, fullBallastCount)
	}
	return numberedKeys(ballastPrefix, ballastCount)
}

// maxBytes returns the Config.MaxBytes of the nodes, or 0 for the default.
func (s *Script) maxBytes() int64 {
	if !s.IsFull {
		return s.MaxBytes
	}
	const entryOverhead = 100
	share := fullBallastCount * (s.BallastSize + entryOverhead) * s.ReplicationFactor / s.Nodes
	return int64(share) * 10 / 7 * 16 / 13 // Entries may use 13/16 of MaxBytes.
}

// isBallast reports whether c is a call for a ballast key.
func (c *Call) isBallast() bool { return strings.HasPrefix(c.Keys[0], ballastPrefix) }

// padBallast extends value with bytes that a transfer cannot compress.
func (w *World) padBallast(value string) string {
	var seed [32]byte
	copy(seed[:], value)
	padding := make([]byte, w.script.BallastSize)
	_, _ = rand.NewChaCha8(seed).Read(padding) // never fails
	return value + "|" + string(padding)
}

// writeBallast writes the script's ballast, if any, and then limits the bandwidth.
func (w *World) writeBallast() {
	keys := w.script.ballastKeys()
	if keys == nil {
		return
	}
	if w.script.IsFull {
		// The ballast takes almost no virtual time. Within the grace period of the start,
		// every node would store all of it.
		time.Sleep(w.script.timeout())
	}
	number := len(w.script.Clients) + 1 // follows the client of ClientNodeCalls
	w.client(number, w.members[0], []Call{{Kind: SetMany, Cache: cacheStore, Keys: keys}})
	w.net.RateAll(ballastRate)
}

// ballastClients adds ballast to the script, and a reader and a writer to each node. Half
// of the ballast is never rewritten. A third is read only at the end, because read repair
// could save a value that the transfers would lose.
func (g *generator) ballastClients(length time.Duration) {
	s := g.script
	links := s.Nodes * (s.Nodes - 1)
	s.BallastSize = links * (200 + g.IntN(500))
	keys := s.ballastKeys()
	addClients := func(keys []string, pace time.Duration, kinds ...Kind) {
		for range s.Nodes {
			var calls []Call
			for range length / pace {
				calls = append(calls, Call{
					Think: g.between(0, 2*pace),
					Kind:  kinds[g.IntN(len(kinds))],
					Cache: cacheStore,
					Keys:  []string{keys[g.IntN(len(keys))]},
				})
			}
			s.Clients = append(s.Clients, calls)
		}
	}
	addClients(keys[ballastCount/6:ballastCount*5/6], 150*time.Millisecond, Get, Lookup)
	addClients(keys[:ballastCount/2], 300*time.Millisecond, Set, Set, Set, Set, Delete)
	for i, calls := range s.Clients {
		s.Clients[i] = slices.DeleteFunc(calls, func(c Call) bool { return c.Kind == Clear && c.Cache == cacheStore })
	}
}
