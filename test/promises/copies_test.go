package promises

import (
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/testing/clustertest"
)

// A copyLog records which members store the acknowledged writes, in order to find the
// writes that are lost when the event stops processes while a member is starved. A member
// that stores a later write of a key counts as storing the earlier writes too.
//
// The log looks into the stores, because a starved member does not respond to
// Node.InspectKey in time.
type copyLog struct {
	mu        sync.Mutex
	writes    map[string][]loggedWrite
	stoppedAt time.Time // zero unless processes have stopped without a handoff

	// The newest version of each key at the time when the processes stopped.
	onStopped   map[string]version.Version // on the stopped processes
	onSurvivors map[string]version.Version // on the other members
	onHealthy   map[string]version.Version // on the other members that are not starved
}

type loggedWrite struct {
	change     *change
	version    version.Version
	onSurvivor bool // whether a surviving member stored it when it was acknowledged
}

// lostWrites returns the writes of key that no surviving member stored, neither when
// they were acknowledged nor when the processes stopped. The second result lists the
// writes that no healthy member stored when the processes stopped, and includes the first.
func (l *copyLog) lostWrites(key string) (onNoSurvivor, onNoHealthy []*change) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.stoppedAt.IsZero() {
		return nil, nil
	}
	for _, w := range l.writes[key] {
		if !w.onSurvivor && w.version.Compare(l.onSurvivors[key]) > 0 {
			onNoSurvivor = append(onNoSurvivor, w.change)
		}
		if w.version.Compare(l.onHealthy[key]) > 0 {
			onNoHealthy = append(onNoHealthy, w.change)
		}
	}
	return onNoSurvivor, onNoHealthy
}

// logCopies adds an acknowledged change to the log, if it may be lost.
func (s *service) logCopies(c *change, keys []string) {
	l := &s.copyLog
	l.mu.Lock()
	defer l.mu.Unlock()
	startedAfterStop := !l.stoppedAt.IsZero() && c.start.After(l.stoppedAt)
	if !s.starves() || s.removed == 0 || startedAfterStop {
		return
	}
	for _, key := range keys {
		// The acknowledgement may arrive after a stopped process has closed its store.
		written := version.Later(newestVersion(s.processes, key), l.onStopped[key])
		onSurvivor := newestVersion(s.processes[s.removed:], key) == written
		l.writes[key] = append(l.writes[key], loggedWrite{c, written, onSurvivor})
	}
}

// logStoppingProcesses must be called before the removed processes close their stores.
func (s *service) logStoppingProcesses() {
	s.copyLog.mu.Lock()
	defer s.copyLog.mu.Unlock()
	s.copyLog.onStopped = s.newestVersions(s.processes[:s.removed])
}

// logSurvivors must be called when the removed processes have stopped without a handoff.
func (s *service) logSurvivors() {
	survivors := s.processes[s.removed:]
	healthy := slices.DeleteFunc(slices.Clone(survivors), func(p *process) bool { return p == s.overloaded })
	s.copyLog.mu.Lock()
	defer s.copyLog.mu.Unlock()
	s.copyLog.onSurvivors = s.newestVersions(survivors)
	s.copyLog.onHealthy = s.newestVersions(healthy)
	s.copyLog.stoppedAt = time.Now()
}

// newestVersions calls newestVersion for all keys that are written.
func (s *service) newestVersions(processes []*process) map[string]version.Version {
	versions := make(map[string]version.Version)
	for _, key := range slices.Concat(s.changingRows, s.sessions, s.counters) {
		versions[key] = newestVersion(processes, key)
	}
	return versions
}

// newestVersion returns the version of the latest write of key in the stores of the
// processes, or zero if they have no entry.
func newestVersion(processes []*process, key string) (newest version.Version) {
	cache := map[string]string{"changing": "rows", "session": "sessions", "counter": "counters"}[kindOf(key)]
	for _, p := range processes {
		entry, _ := clustertest.InternalsOf(p.node).Peek(cache, key)
		newest = version.Later(newest, entry.Order.Write)
	}
	return newest
}
