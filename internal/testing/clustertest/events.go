package clustertest

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// An EventLog records the membership events of one node in order.
type EventLog struct {
	mu    sync.Mutex
	lines []string
}

func (d *EventLog) add(format string, args ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lines = append(d.lines, fmt.Sprintf(format, args...))
}

// Drain returns the events recorded since the previous call.
func (d *EventLog) Drain() []string {
	synctest.Wait()
	d.mu.Lock()
	defer d.mu.Unlock()
	lines := d.lines
	d.lines = nil
	return lines
}

// Events returns the callbacks that record events in the log.
func (d *EventLog) Events() *peercache.Events {
	return &peercache.Events{
		MemberJoined: func(m peercache.Member) { d.add("%s joined, %s", m.Name, m.State) },
		MemberChanged: func(before, after peercache.Member) {
			d.add("%s changed, %s to %s", after.Name, before.State, after.State)
		},
		MemberLeft:   func(m peercache.Member) { d.add("%s left, %s", m.Name, m.State) },
		TableChanged: func(peercache.TableChange) { d.add("table changed") },
	}
}

// NewClusterWithEventLogs starts n nodes and returns an event log for each
// node. The logs omit the events from cluster startup.
func NewClusterWithEventLogs(
	t *testing.T,
	n int,
	mutate ...func(i int, cfg *peercache.Config),
) (*peercachetest.Cluster, []EventLog) {
	t.Helper()
	eventLogs := make([]EventLog, n)
	c := peercachetest.NewCluster(
		t,
		n,
		append(mutate, func(i int, cfg *peercache.Config) { cfg.Events = eventLogs[i].Events() })...)
	for i := range eventLogs {
		eventLogs[i].Drain()
	}
	return c, eventLogs
}
