package task

import (
	"context"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// priorities has the names of the priorities, in the order of their values.
var priorities = strings.Fields("Background Uncached Normal Urgent Resumed")

// TestQueueScripts runs the scripts in testdata/queue.txt, which also describes their format.
func TestQueueScripts(t *testing.T) {
	text, err := os.ReadFile("testdata/queue.txt")
	require.NoError(t, err)
	for _, text := range strings.Split(string(text), "\n=== ")[1:] {
		lines := strings.Split(strings.TrimSpace(text), "\n")
		t.Run(lines[0], func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := queueScript{T: t, sem: NewSemaphore(1), start: time.Now(), calls: make(map[string]scriptCall)}
				s.run(strings.Fields("start holder"))
				for _, line := range lines[1:] {
					input, want, _ := strings.Cut(line, " -> ")
					require.Equal(t, want, s.run(strings.Fields(input)), line)
				}
			})
		})
	}
}

type queueScript struct {
	*testing.T
	sem   *Semaphore
	start time.Time
	calls map[string]scriptCall

	mu      sync.Mutex
	granted []string // calls that have got a permit during the current line
}

type scriptCall struct {
	*Slot
	cancel context.CancelFunc
}

// run carries out one line, and returns the names of the calls that have got a permit.
func (s *queueScript) run(words []string) string {
	switch words[0] {
	case "at":
		time.Sleep(time.Until(s.start.Add(s.duration(words[1]))))
	case "start":
		s.startCalls(words[1:])
	case "raise":
		s.calls[words[1]].Raise(Priority(slices.Index(priorities, words[2])))
	case "cancel":
		s.calls[words[1]].cancel()
		synctest.Wait()
		s.calls[words[1]].Release()
	case "finish":
		s.calls[words[1]].Release()
	default:
		s.Fatalf("unknown command %q", words[0])
	}
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	granted := strings.Join(s.granted, " ")
	s.granted = nil
	return granted
}

func (s *queueScript) startCalls(words []string) {
	priority := Normal
	var callTime time.Duration
	for _, word := range words {
		if i := slices.Index(priorities, word); i >= 0 {
			priority = Priority(i)
			continue
		}
		if value, ok := strings.CutPrefix(word, "callTime="); ok {
			callTime = s.duration(value)
			continue
		}
		ctx, cancel := context.WithCancel(s.Context())
		call := scriptCall{NewSlot(ctx, s.sem, nil), cancel}
		call.Raise(priority)
		call.SetCallTime(callTime)
		s.calls[word] = call
		go func() {
			if call.Acquire() == nil {
				s.mu.Lock()
				defer s.mu.Unlock()
				s.granted = append(s.granted, word)
			}
		}()
		synctest.Wait()
	}
}

func (s *queueScript) duration(text string) time.Duration {
	d, err := time.ParseDuration(text)
	require.NoError(s, err)
	return d
}

// lateQueue returns a queue of count waiters, which are all late at the returned time.
func lateQueue(count int) (*queue, time.Time) {
	q := new(queue)
	start := time.Now()
	for range count {
		q.push(new(waiter), start)
	}
	q.observedTimeout = time.Second
	return q, start.Add(q.observedTimeout)
}

// A turn visits the front of each list, and the waiters that it moves to skipped.
func TestLateWaitersAreSkippedOnce(t *testing.T) {
	const waiters = 10_000
	q, now := lateQueue(waiters)
	for range 100 {
		newest := new(waiter)
		q.push(newest, now)
		require.Same(t, newest, q.pop(now))
		require.Equal(t, waiters, q.skipped.Len())
		require.Zero(t, q.rest.Len())
	}
}

func BenchmarkQueueWithLateWaiters(b *testing.B) {
	for _, waiters := range []int{10, 10_000} {
		b.Run(strconv.Itoa(waiters), func(b *testing.B) {
			q, now := lateQueue(waiters)
			w := new(waiter)
			for b.Loop() {
				q.push(w, now)
				q.pop(now)
			}
		})
	}
}
