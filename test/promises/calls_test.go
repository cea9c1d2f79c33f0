package promises

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/testing/clustertest"
)

const (
	activeKeys     = 30 // number of keys of each kind that the calls use
	batchSize      = 4
	stampedePeriod = 250 * time.Millisecond
)

// An operation uses the method for a single key if it gets one key, and the
// method for batches otherwise.
type operation func(ctx context.Context, keys []string) error

// startCalls starts the workload of a process.
func (p *process) startCalls() {
	sessions := p.sessions[:activeKeys]
	p.repeat(20, p.hotRows, p.get, p.getOrLoad)
	p.repeat(10, p.changingRows, p.get, p.getOrLoad)
	p.repeat(2, p.changingRows, p.thenRead(p.changeRows, p.get))
	p.repeat(20, sessions, p.lookUpSessions)
	p.repeat(3, sessions, p.thenRead(p.setSessions, p.lookUpSessions))
	p.repeat(1, sessions, p.thenRead(p.deleteSessions, p.lookUpSessions))
	p.repeat(5, p.counters, p.lookUpCounters)
	p.repeat(5, p.counters, p.increment)
	if len(p.archive) > 0 {
		p.repeat(10, p.archive, p.get, p.getOrLoad)
	}
	p.running.Go(p.joinStampedes)
}

// repeat starts calls at random times, each with one of the operations and one
// key or a batch. As in a server, slow calls do not delay the next calls.
func (p *process) repeat(perSecond int, keys []string, operations ...operation) {
	r := rand.New(rand.NewPCG(p.rand.Uint64(), 0))
	p.running.Go(func() {
		for sleep(p.serving, time.Duration(r.Int64N(int64(2*time.Second)/int64(perSecond)))) {
			count := []int{1, batchSize}[r.IntN(2)]
			first := r.IntN(len(keys) - count + 1)
			p.call(operations[r.IntN(len(operations))], keys[first:first+count])
		}
	})
}

// thenRead returns an operation that starts a read as soon as its write has returned.
func (p *process) thenRead(write, read operation) operation {
	return func(ctx context.Context, keys []string) error {
		err := write(ctx, keys)
		time.Sleep(time.Nanosecond) // The history treats calls at the same instant as concurrent.
		p.call(read, keys)
		return err
	}
}

// joinStampedes reads new rows at the same moments as all other processes. The
// rounds take turns with one key and a batch, and with the two kinds of loader.
func (p *process) joinStampedes() {
	for sleep(p.serving, stampedePeriod-time.Since(p.epoch)%stampedePeriod) {
		round := int(time.Since(p.epoch) / stampedePeriod)
		keys := numbered(fmt.Sprint("new-", round), []int{1, batchSize}[round%2])
		read := []operation{p.get, p.getOrLoad}[round/2%2]
		p.call(read, keys)
		p.call(read, keys)
	}
}

// call runs an operation in a new goroutine, as soon as the process has CPU time.
func (p *process) call(op operation, keys []string) {
	p.running.Go(func() {
		p.host.Running(p.alive)
		ctx, cancel := context.WithTimeout(p.alive, p.timeout)
		defer cancel()
		start := time.Now()
		err := op(ctx, keys)
		if err != nil {
			p.violate(succeeds, start, "call for %v: %v", keys, err)
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		p.calls++
		if err != nil {
			p.failures++
		}
	})
}

// padding is incompressible.
var padding = clustertest.LargeValue(archiveValueBytes, 1)

// valueOf returns a version of the value of key.
func valueOf(key string, version int) []byte {
	size := valueBytes
	switch kindOf(key) {
	case "archive":
		size = archiveValueBytes
	case "new":
		size = 32 // The stampedes must not fill the store.
	}
	value := []byte(padding[:size])
	binary.BigEndian.PutUint32(value, uint32(version))
	copy(value[4:], key)
	return value
}

// versionOf returns the version of a value, and checks that the value belongs to key.
func (p *process) versionOf(key string, value []byte) int {
	version := int(binary.BigEndian.Uint32(value))
	if !bytes.Equal(value, valueOf(key, version)) {
		p.t.Errorf("%s has a value that was never written", key)
	}
	return version
}

func kindOf(key string) string {
	kind, _, _ := strings.Cut(key, "-")
	return kind
}

type rowVersion struct {
	key     string
	version int
}

// queryMany reads rows from the database, as they are at the start of the query.
func (p *process) queryMany(ctx context.Context, keys []string) (map[string][]byte, error) {
	rows := make(map[string][]byte)
	for _, key := range keys {
		version := p.history.latest(key)
		rows[key] = valueOf(key, version)
		p.checkQuery(key, version)
	}
	if !sleep(ctx, p.queryTime()) {
		return nil, ctx.Err()
	}
	return rows, nil
}

func (p *process) query(ctx context.Context, key string) ([]byte, error) {
	rows, err := p.queryMany(ctx, []string{key})
	return rows[key], err
}

// checkQuery records a violation if the cache should have saved a query.
func (p *process) checkQuery(key string, version int) {
	p.mu.Lock()
	first, repeated := p.queried[rowVersion{key, version}]
	if !repeated && p != p.overloaded { // The peers do not wait for an overloaded process.
		p.queried[rowVersion{key, version}] = time.Now()
	}
	invalidated := p.event.invalidates && p.overlapsEventLocked(first)
	warm := p.warm
	p.mu.Unlock()
	switch {
	case kindOf(key) == "new" && repeated && !invalidated:
		p.violate(loadedOnce, first, "%s was queried again", key)
	case kindOf(key) == "hot" && version == 0 && warm:
		p.violateFor(key, notReloaded, time.Now().Add(-p.timeout), "was queried again")
	}
}

// get reads rows with the cache's loader.
func (p *process) get(ctx context.Context, keys []string) error {
	start := time.Now()
	if len(keys) > 1 {
		rows, err := p.rowCache.GetMany(ctx, keys)
		return p.checkAnswer("GetMany", keys, start, rows, err)
	}
	row, err := p.rowCache.Get(ctx, keys[0])
	return p.checkAnswer("Get", keys, start, batchOfOne(keys[0], row, err == nil), err)
}

// getOrLoad reads rows with the caller's loader.
func (p *process) getOrLoad(ctx context.Context, keys []string) error {
	start := time.Now()
	lostConnection := errors.New("connection lost") // Each call has its own error.
	queryMany := func(ctx context.Context, keys []string) (map[string][]byte, error) {
		// A direct query leaves no time for a retry, so only an earlier query may fail.
		if time.Since(start) < p.timeout/2 && p.mustFail(keys) {
			sleep(ctx, p.queryTime())
			return nil, lostConnection
		}
		return p.queryMany(ctx, keys)
	}
	var rows map[string][]byte
	var err error
	if len(keys) > 1 {
		rows, err = p.rowCache.GetManyOrLoad(ctx, keys, queryMany)
	} else {
		var row []byte
		row, err = p.rowCache.GetOrLoad(ctx, keys[0], func(ctx context.Context) ([]byte, error) {
			rows, err := queryMany(ctx, keys)
			return rows[keys[0]], err
		})
		rows = batchOfOne(keys[0], row, err == nil)
	}
	if errors.Is(err, lostConnection) {
		p.checkRows(rows, start)
		return nil
	}
	return p.checkAnswer("GetOrLoad", keys, start, rows, err)
}

// mustFail reports whether a query must fail because it is the first query for some new rows.
func (p *process) mustFail(keys []string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	wasQueried := func(key string) bool {
		_, ok := p.queried[rowVersion{key, 0}]
		return ok || p.failed[key]
	}
	if !p.firstQueryFails || kindOf(keys[0]) != "new" || slices.ContainsFunc(keys, wasQueried) {
		return false
	}
	for _, key := range keys {
		p.failed[key] = true
	}
	return true
}

// checkAnswer checks the results of a read with a loader that began at start, and returns err.
func (p *process) checkAnswer(method string, keys []string, start time.Time, rows map[string][]byte, err error) error {
	if err != nil || len(rows) < len(keys) {
		p.violate(answered, start, "%s of %v returned %d rows: %v", method, keys, len(rows), err)
	}
	p.checkRows(rows, start)
	return err
}

func (p *process) checkRows(rows map[string][]byte, start time.Time) {
	for key, row := range rows {
		version := p.versionOf(key, row)
		p.checkRead(key, start, func(h *history) (promise, string) {
			if h.isStaleRow(key, version, start) {
				return notStale, fmt.Sprint("has the old version ", version)
			}
			return "", ""
		})
	}
}

// checkRead checks a read of key that began at start. judge returns the promise that
// the read breaks in a history and a description, or empty strings.
func (p *process) checkRead(key string, start time.Time, judge func(*history) (promise, string)) {
	broken, detail := judge(&p.history)
	if broken == "" {
		return
	}
	isCorrectWithout := func(lost []*change) bool {
		stillBroken, _ := judge(p.history.without(key, lost))
		return stillBroken == ""
	}
	onNoSurvivor, onNoHealthy := p.copyLog.lostWrites(key)
	p.record(violation{
		promise:                 broken,
		key:                     key,
		missesOnlyLostWrites:    isCorrectWithout(onNoSurvivor),
		missesOnlyStarvedWrites: isCorrectWithout(onNoHealthy),
	}, start, key+" "+detail)
}

func (p *process) lookUpSessions(ctx context.Context, keys []string) error {
	start := time.Now()
	sessions, err := lookUp(ctx, p.sessionCache, keys)
	for _, key := range keys {
		session, found := sessions[key]
		p.checkRead(key, start, func(h *history) (promise, string) {
			switch {
			case found && h.isStaleSession(key, p.versionOf(key, session), start):
				return notStale, fmt.Sprint("has the old version ", p.versionOf(key, session))
			case !found && err == nil && !h.mayBeAbsent(key, start):
				return survives, "is missing"
			}
			return "", ""
		})
	}
	return err
}

func (p *process) lookUpCounters(ctx context.Context, keys []string) error {
	start := time.Now()
	counts, err := lookUp(ctx, p.counterCache, keys)
	if err != nil {
		return err
	}
	for _, key := range keys {
		p.checkCounter(key, counts[key], start)
	}
	return nil
}

func (p *process) checkCounter(key string, count int64, start time.Time) {
	p.checkRead(key, start, func(h *history) (promise, string) {
		switch low, high := h.counterRange(key, start); {
		case count < low:
			return survives, fmt.Sprintf("is %d; want at least %d", count, low)
		case count > high:
			return notStale, fmt.Sprintf("is %d; want at most %d", count, high)
		}
		return "", ""
	})
}

func lookUp[V any](ctx context.Context, cache *peercache.Cache[V], keys []string) (map[string]V, error) {
	if len(keys) > 1 {
		return cache.LookupMany(ctx, keys)
	}
	value, found, err := cache.Lookup(ctx, keys[0])
	return batchOfOne(keys[0], value, found), err
}

func batchOfOne[V any](key string, value V, found bool) map[string]V {
	if !found {
		return nil
	}
	return map[string]V{key: value}
}

// write records a change of the keys, which apply makes in the cache.
func (p *process) write(c *change, keys []string, apply func(versions map[string]int) error) error {
	err := apply(p.history.begin(c, keys))
	acknowledged := err == nil && p.alive.Err() == nil
	if acknowledged {
		p.logCopies(c, keys)
	}
	p.history.finish(c, acknowledged)
	return err
}

func (p *process) changeRows(ctx context.Context, keys []string) error {
	return p.write(&change{}, keys, func(map[string]int) error { return p.rowCache.Delete(ctx, keys...) })
}

func (p *process) setSessions(ctx context.Context, keys []string) error {
	return p.write(&change{}, keys, func(versions map[string]int) error {
		sessions := make(map[string][]byte)
		for key, version := range versions {
			sessions[key] = valueOf(key, version)
		}
		if len(keys) > 1 {
			return p.sessionCache.SetMany(ctx, sessions)
		}
		return p.sessionCache.Set(ctx, keys[0], sessions[keys[0]])
	})
}

func (p *process) deleteSessions(ctx context.Context, keys []string) error {
	return p.write(&change{removal: true}, keys, func(map[string]int) error {
		return p.sessionCache.Delete(ctx, keys...)
	})
}

// increment increments only the first counter, because there is no batch method.
func (p *process) increment(ctx context.Context, keys []string) error {
	return p.write(&change{}, keys[:1], func(map[string]int) error {
		start := time.Now()
		entry, err := peercache.Increment(ctx, p.counterCache, keys[0], 1)
		if err == nil {
			p.checkCounter(keys[0], entry.Value-1, start)
		}
		return err
	})
}

// sleep waits for d or until ctx ends, and reports whether ctx is still active.
func sleep(ctx context.Context, d time.Duration) bool {
	task.Sleep(ctx, d)
	return ctx.Err() == nil
}
