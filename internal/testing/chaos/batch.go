//go:build unix

package chaos

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"

	"github.com/peercache/peercache"
)

// This file has the batch calls that a soak run makes for the written keys.

const (
	batchSize      = 10
	writesPerBatch = 10 // one in this many writes of a soak run is a batch
)

// A batch maps the keys of a call to their indexes in the scoreboard.
type batch map[string]int

func (b batch) keys() []string { return slices.Collect(maps.Keys(b)) }

// resultOf returns the result for one key of a batch call, in the form in which a
// call for only that key would return it.
func resultOf(key string, values map[string]string, err error) (string, error) {
	if v, ok := values[key]; ok {
		return v, nil
	}
	if err := errorOf(key, err); err != nil {
		return "", err
	}
	return "", peercache.ErrNotFound
}

// errorOf returns the error for one key of a batch call that returned err.
func errorOf(key string, err error) error {
	if failed, ok := errors.AsType[*peercache.KeysError](err); ok {
		return failed.Errs[key]
	}
	return err
}

// readBatch calls getMany with the keys of b, and checks the result for each key like
// the result of a Get. It returns the errors of the keys that failed.
func (p *peer) readBatch(cache string, b batch, getMany func(keys []string) (map[string]string, error)) error {
	reads := make(map[string]read)
	for key, i := range b {
		reads[key] = p.beginRead(cache, key, i)
	}
	values, batchErr := getMany(b.keys())
	var errs []error
	for key, i := range b {
		v, err := resultOf(key, values, batchErr)
		errs = append(errs, p.checkRead(reads[key], i, v, err))
	}
	return errors.Join(errs...)
}

// readWrittenBatch reads random written keys with GetMany.
func (p *peer) readWrittenBatch(ctx context.Context) error {
	b := make(batch)
	for _, i := range rand.Perm(p.writtenKeys())[:batchSize] {
		b[writtenKey(i)] = i
	}
	p.board.count(getManyCalls)
	return p.readBatch(p.writes.Name(), b, func(keys []string) (map[string]string, error) {
		return p.writes.GetMany(ctx, keys)
	})
}

// writeBatch makes the next write of several keys that are assigned to this peer,
// with one SetMany and one Delete. Only [peer.write] may call it, because each key
// must have a single writer.
func (p *peer) writeBatch(ctx context.Context) {
	own := rand.Perm(p.writtenKeys() / maxPeers)
	sets := make(batch)
	deletes := make(batch)
	values := make(map[string]string)
	for _, n := range own[:min(batchSize, len(own))] {
		i := n*maxPeers + p.number
		key := writtenKey(i)
		seq := p.beginWrite(key, i)
		if isDelete(seq) {
			deletes[key] = i
		} else {
			sets[key] = i
			values[key] = strconv.FormatUint(seq, 10)
		}
	}
	if len(sets) > 0 {
		p.board.count(setManyCalls)
		p.applyBatch(ctx, "SetMany", sets, func(ctx context.Context) error { return p.writes.SetMany(ctx, values) })
	}
	if len(deletes) > 1 {
		p.board.count(deleteManyCalls)
	}
	if len(deletes) > 0 {
		keys := deletes.keys()
		p.applyBatch(ctx, "Delete", deletes, func(ctx context.Context) error { return p.writes.Delete(ctx, keys...) })
	}
}

// applyBatch calls write, and acknowledges the last attempted write of each key of
// b that did not fail.
func (p *peer) applyBatch(ctx context.Context, op string, b batch, write func(context.Context) error) {
	elapsed, err, valid := p.timed(ctx, setTimeout, write)
	for key, i := range b {
		p.endWrite(key, i, p.board.attempted[i].Load(), errorOf(key, err))
	}
	if !valid {
		return
	}
	p.stats.recordSet(elapsed)
	if err != nil {
		p.recordFailure(&p.stats.failedSets, fmt.Sprint(op, " ", b.keys()), err)
	}
}
