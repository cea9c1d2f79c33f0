package redis

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/resp"
	"github.com/peercache/peercache/front/internal/script"
)

// This file implements MULTI, EXEC, DISCARD and WATCH.
//
// The cluster can change only one key atomically. EXEC therefore groups the queued
// commands by key into commit units, and commits each unit as one write. A command
// with several keys, such as MSET, is first split into one command per key.
//
// WATCH records the version of a key. EXEC can check that version atomically with
// a write of the same key, but not with a write of any other key. It refuses a
// transaction that would need the latter.

const (
	// maxParallelKeys is the number of keys that one EXEC updates concurrently.
	maxParallelKeys = 64
	// retainedOverhead is the approximate memory in bytes that a queued word or a
	// watched key needs in addition to its contents.
	retainedOverhead = 96

	textTransactionTooLarge = "TOOLARGE transaction is too large"
)

// errWatchFailed means that a watched key has changed.
var errWatchFailed = errors.New("watched key has changed")

// A transaction holds the MULTI and WATCH state of a connection.
type transaction struct {
	open     bool // whether requests are being queued
	rejected bool // whether a request could not be queued
	queue    []request

	watches map[dbKey]peercache.Version // zero for a key without a value
	// watchFailed is set once a watched key is known to have changed, or could not
	// be watched.
	watchFailed bool
}

// A dbKey identifies a key in one of the databases.
type dbKey struct {
	index int
	key   string
}

func (c *conn) endTransaction() {
	c.tx = transaction{}
	c.ReleaseRetained()
}

func (c call) cmdMulti([][]byte) (resp.Value, error) {
	if c.tx.open {
		return fail("ERR MULTI calls can not be nested")
	}
	c.tx.open = true
	return okReply(), nil
}

func (c call) cmdDiscard([][]byte) (resp.Value, error) {
	if !c.tx.open {
		return fail("ERR DISCARD without MULTI")
	}
	c.endTransaction()
	return okReply(), nil
}

// enqueue adds a copy of a request to the open transaction.
func (c *conn) enqueue(r request) (resp.Value, error) {
	words := make([][]byte, len(r.words))
	for i, word := range r.words {
		if !c.Retain(len(word) + retainedOverhead) {
			c.tx.rejected = true
			return fail(textTransactionTooLarge)
		}
		words[i] = bytes.Clone(word)
	}
	c.tx.queue = append(c.tx.queue, request{r.cmd, words})
	return resp.Status("QUEUED"), nil
}

func (c call) cmdWatch(words [][]byte) (resp.Value, error) {
	if c.tx.open {
		return fail("ERR WATCH inside MULTI is not allowed")
	}
	for _, key := range words[1:] {
		if err := c.watch(dbKey{c.selected, string(key)}); err != nil {
			// Make EXEC fail too, because a client that has pipelined its
			// transaction cannot react to this error.
			c.tx.watchFailed = true
			return resp.Null(), err
		}
	}
	return okReply(), nil
}

// watch records the current version of a key, unless the key is already watched.
func (c *conn) watch(k dbKey) error {
	if _, watched := c.tx.watches[k]; watched {
		return nil
	}
	if !c.Retain(len(k.key) + retainedOverhead) {
		return replyError(textTransactionTooLarge)
	}
	version, err := c.currentVersion(k)
	if c.tx.watches == nil {
		c.tx.watches = make(map[dbKey]peercache.Version)
	}
	c.tx.watches[k] = version
	return err
}

func (c *conn) currentVersion(k dbKey) (peercache.Version, error) {
	db, err := c.databases.open(k.index)
	if err != nil {
		return peercache.Version{}, err
	}
	entry, err := db.Lookup(c.Manager.Ctx, k.key)
	return entry.Version, err
}

// checkWatches returns errWatchFailed if any watched key has a new version.
func (c *conn) checkWatches() error {
	for k, watched := range c.tx.watches {
		if version, err := c.currentVersion(k); err != nil || version != watched {
			return cmp.Or(err, errWatchFailed)
		}
	}
	return nil
}

func (c call) cmdUnwatch([][]byte) (resp.Value, error) {
	if !c.tx.open { // a queued UNWATCH has no effect
		c.endTransaction()
	}
	return okReply(), nil
}

// touchesWatchedKey reports whether a request must be executed by runWatched.
func (c *conn) touchesWatchedKey(r request) bool {
	if len(c.tx.watches) == 0 || r.cmd.scope != keyScope {
		return false
	}
	return slices.ContainsFunc(r.cmd.keys(r.words), func(key string) bool {
		_, watched := c.tx.watches[dbKey{c.selected, key}]
		return watched
	})
}

// runWatched executes a request between WATCH and MULTI. If the request sees a
// version other than the watched version, the transaction will fail. An ordinary
// read does not reveal the version, and would allow this lost update:
//
//  1. Another client writes version 2. The primary has stored it, but this member
//     still has version 1 in its near cache.
//  2. WATCH reads version 2 from the primary.
//  3. GET returns the value of version 1.
//  4. EXEC finds version 2 and writes a result that is based on version 1.
func (c *conn) runWatched(r request) (resp.Value, error) {
	p := plan{conn: c}
	if err := p.add(r); err != nil {
		return resp.Null(), err
	}
	err := p.run()
	c.tx.watchFailed = c.tx.watchFailed || p.sawChange.Load()
	return p.replies()[0], err
}

func (c call) cmdExec([][]byte) (resp.Value, error) {
	if !c.tx.open {
		return fail("ERR EXEC without MULTI")
	}
	defer c.endTransaction()
	if c.tx.rejected {
		return fail("EXECABORT Transaction discarded because of previous errors.")
	}
	settings := c.settings
	resp3 := c.RESP3
	replies, err := c.exec()
	if err != nil {
		c.settings = settings
		c.RESP3 = resp3
	}
	if err == errWatchFailed {
		return resp.Value{Kind: resp.KindNullArray}, nil
	}
	return resp.Array(replies...), err
}

// exec executes the queued requests and returns their replies.
func (c *conn) exec() ([]resp.Value, error) {
	if c.tx.watchFailed {
		return nil, errWatchFailed
	}
	// SCRIPT FLUSH would run during planning, before the watches are checked.
	if len(c.tx.watches) > 0 && slices.ContainsFunc(c.tx.queue, isScriptFlush) {
		return nil, c.refuseWatched()
	}
	p := plan{conn: c, abortOnChange: true}
	for _, r := range c.tx.queue {
		if err := p.add(r); err != nil {
			return nil, err
		}
	}
	writes := slices.ContainsFunc(slices.Concat(p.stages...), func(u *commitUnit) bool { return u.writes })
	if writes && len(c.tx.watches) > 0 && !p.writesOnlyWatchedKey() {
		return nil, c.refuseWatched()
	}
	err := p.run()
	if err == nil && !writes {
		// If the watched keys still have their watched versions, they did not
		// change during the reads.
		err = c.checkWatches()
	}
	return p.replies(), err
}

func isScriptFlush(r request) bool { return r.cmd.name == "script" && isOption(r.words[1], "FLUSH") }

// refuseWatched returns the error for a transaction whose writes cannot be atomic
// with the check of its watches. If a watched key has already changed, it returns
// errWatchFailed instead.
func (c *conn) refuseWatched() error {
	if err := c.checkWatches(); err != nil {
		return err
	}
	c.WarnOnce("WATCH is not supported across keys; watch and write a single key")
	return replyError("EXECABORT Transaction discarded because it cannot be atomic: " +
		"a transaction that writes after WATCH must watch one key and write only that key, without any flush")
}

// A plan is a list of requests that have been arranged for execution.
type plan struct {
	*conn
	// abortOnChange makes a commit unit fail if its key does not have the watched
	// version. Otherwise the commit unit runs and sets sawChange.
	abortOnChange bool
	sawChange     atomic.Bool
	replyBytes    atomic.Int64 // memory used by the replies of all steps

	steps [][]*step // the steps of each request
	// Stages run one after another, and the commit units of a stage run concurrently. A
	// request that cannot be split by key, such as FLUSHDB, has a stage of its own.
	stages [][]*commitUnit
	byKey  map[dbKey]*commitUnit // units of the last stage, if it can take more steps
}

// A step is a request, or the part of a request that concerns one key.
type step struct {
	request
	program *script.Script // for EVAL and its variants
	reply   resp.Value
}

// A commitUnit is a list of steps on one key that run atomically, or a single step that
// is not limited to one key.
type commitUnit struct {
	dbKey
	hasKey bool
	writes bool
	steps  []*step
}

// add adds a request to the plan. A request that accesses neither keys nor a
// whole database runs immediately, before any stage, because SELECT and SCRIPT
// LOAD affect the requests that follow. For the same reason, add looks up the
// script of an EVAL or EVALSHA request immediately.
func (p *plan) add(r request) (err error) {
	keys := r.cmd.keys(r.words)
	steps := []*step{{request: r}}
	if r.cmd.isScript() {
		steps[0].program, err = p.scripts.resolve(p.Manager.Ctx, r)
	}
	switch {
	case err != nil:
		err = p.setReply(steps[0], resp.Null(), err)
	case r.cmd.scope == databaseScope || (r.cmd.name == "msetnx" && !allEqual(keys)):
		u := &commitUnit{index: p.selected, writes: r.cmd.has("write"), steps: steps}
		p.stages = append(p.stages, []*commitUnit{u})
		p.byKey = nil
	case len(keys) == 0:
		reply, runErr := p.conn.run(p.selected, r)
		err = p.setReply(steps[0], reply, runErr)
	case r.cmd.lastKey >= 0 || allEqual(keys):
		p.addStep(keys[0], steps[0])
	default:
		steps = nil
		for args := range slices.Chunk(r.words[1:], r.cmd.keyStep) {
			s := &step{request: request{r.cmd, slices.Concat(r.words[:1], args)}}
			p.addStep(string(args[0]), s)
			steps = append(steps, s)
		}
	}
	p.steps = append(p.steps, steps)
	return err
}

// setReply stores the results of a step, replacing the results of an earlier
// attempt. It returns an error if the transaction cannot continue.
func (p *plan) setReply(s *step, reply resp.Value, err error) error {
	if reply, err = inlineError(reply, err); err != nil {
		return err
	}
	if p.replyBytes.Add(sizeOf(reply)-sizeOf(s.reply)) > p.Manager.BufferBudget()/4 {
		return abortError("TOOLARGE the replies of the transaction are too large")
	}
	s.reply = reply
	return nil
}

// sizeOf returns the approximate number of bytes that v holds until it is sent.
func sizeOf(v resp.Value) int64 {
	size := int64(len(v.Bytes))
	if v.Kind != resp.KindBulk {
		size *= 2 // the text is copied to the reply buffer
	}
	for _, elem := range v.Elems {
		size += retainedOverhead + sizeOf(elem)
	}
	return size
}

// addStep appends a step to the commit unit of its key.
func (p *plan) addStep(key string, s *step) {
	if p.byKey == nil {
		p.stages = append(p.stages, nil)
		p.byKey = make(map[dbKey]*commitUnit)
	}
	k := dbKey{p.selected, key}
	last := len(p.stages) - 1
	u := p.byKey[k]
	if u == nil {
		u = &commitUnit{dbKey: k, hasKey: true}
		p.byKey[k] = u
		p.stages[last] = append(p.stages[last], u)
	}
	u.steps = append(u.steps, s)
	u.writes = u.writes || mayWrite(s.cmd, s.program)
}

// writesOnlyWatchedKey reports whether a single compare-and-swap can check all
// watches and perform all writes.
func (p *plan) writesOnlyWatchedKey() bool {
	return len(p.tx.watches) == 1 && len(p.stages) == 1 &&
		!slices.ContainsFunc(p.stages[0], func(u *commitUnit) bool { return u.writes && !p.isWatched(u) })
}

func (p *plan) isWatched(u *commitUnit) bool {
	_, watched := p.tx.watches[u.dbKey]
	return u.hasKey && watched
}

// run executes the plan. If it fails, some keys may have been written.
func (p *plan) run() error {
	for _, stage := range p.stages {
		var tasks errgroup.Group
		tasks.SetLimit(maxParallelKeys)
		for _, u := range stage[1:] {
			tasks.Go(func() (err error) {
				defer func() {
					if r := recover(); r != nil { // a panic must not end the host program
						err = fmt.Errorf("panic in %s: %v", u.steps[0].cmd.name, r)
					}
				}()
				return p.runUnit(u)
			})
		}
		if err := cmp.Or(p.runUnit(stage[0]), tasks.Wait()); err != nil {
			return p.runError(err)
		}
	}
	return nil
}

// runError returns the error of a plan in which a commit unit has failed with err. Clients
// repeat a request after TRYAGAIN, so that reply is allowed only if no other commit unit
// can have written.
func (p *plan) runError(err error) error {
	units := slices.Concat(p.stages...)
	writes := slices.ContainsFunc(units, func(u *commitUnit) bool { return u.writes })
	if errors.Is(err, backend.ErrContended) && writes && len(units) > 1 {
		return abortError("INCOMPLETE a key is being modified by other clients; " +
			"the other keys of the transaction may have been written")
	}
	return err
}

// runUnit executes the steps of a commit unit and stores their replies.
func (p *plan) runUnit(u *commitUnit) error {
	db, err := p.databases.open(u.index)
	if err != nil {
		return err
	}
	runSteps := func(keys keyspace) error {
		for _, s := range u.steps {
			reply, err := s.cmd.run(call{p.conn, db, keys, s.program}, s.words)
			if err := p.setReply(s, reply, err); err != nil {
				return err
			}
		}
		return nil
	}
	if len(u.steps) == 1 && !p.isWatched(u) {
		return runSteps(db)
	}
	if db.ReadThrough && u.steps[0].cmd.readsThrough() { // a draft cannot load its key
		if _, _, err := db.Get(p.Manager.Ctx, u.key); err != nil {
			return err
		}
	}
	return atomically(p.Manager.Ctx, db, u.key, func(d *draft) error {
		if p.isWatched(u) && d.entry.Version != p.tx.watches[u.dbKey] {
			if p.abortOnChange {
				return errWatchFailed
			}
			p.sawChange.Store(true)
		}
		return runSteps(d)
	})
}

// replies returns the reply to each request. For a request that was split by key,
// that is an error if any step failed. Otherwise it is the concatenation (MGET) or
// the sum (DEL, EXISTS) of the replies to the steps.
func (p *plan) replies() []resp.Value {
	replies := make([]resp.Value, len(p.steps))
	for i, steps := range p.steps {
		reply := steps[0].reply
		for _, s := range steps[1:] {
			if s.reply.Kind == resp.KindError {
				reply = s.reply
			} else if reply.Kind != resp.KindError {
				reply.Int += s.reply.Int
				reply.Elems = append(reply.Elems, s.reply.Elems...)
			}
		}
		replies[i] = reply
	}
	return replies
}
