// Package redis implements the Redis commands for strings, keys, transactions and
// scripts. Replies are the same as in Redis 7.0.
//
// Each command is implemented once, against the keyspace interface. An ordinary
// request runs directly on a database. A transaction or script runs on a draft of
// one key, which is then committed with compare-and-swap.
package redis

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
	"github.com/peercache/peercache/front/internal/resp"
	"github.com/peercache/peercache/front/internal/script"
)

// A Handler serves the Redis connections of one server. It is safe for concurrent
// use.
type Handler struct {
	commands    map[string]*command
	databases   *databases
	scripts     *scriptStore
	keyCounts   keyCounter
	errTooLarge replyError
}

// NewHandler returns a handler that serves db as database 0. limitName is the name
// of the setting that determines manager.MaxValueBytes, for error replies.
func NewHandler(manager *clientconn.Manager, db *backend.DB, limitName string) *Handler {
	return &Handler{
		commands:  newCommands(),
		databases: newDatabases(db, manager.Now),
		scripts:   newScriptStore(db.Cache),
		errTooLarge: replyError(fmt.Sprintf(
			"TOOLARGE string exceeds maximum allowed size of %d bytes (%s; peercache serve -max-value)",
			manager.MaxValueBytes, limitName)),
	}
}

// IsCommand reports whether word is the name of a supported command.
func (h *Handler) IsCommand(word []byte) bool { return h.lookup(word) != nil }

// Wait waits for the handler's background work. All calls of Serve must have
// returned.
func (h *Handler) Wait() { h.keyCounts.wg.Wait() }

// A conn is a connection from a Redis client.
type conn struct {
	resp.Conn
	*Handler
	settings
	tx   transaction
	quit bool // whether to close the connection after the current request
}

// settings holds the connection state that commands in a transaction can change.
type settings struct {
	selected int    // index of the database
	name     string // set by CLIENT SETNAME
}

// A request is a command with its words, which start with the command name.
type request struct {
	cmd   *command
	words [][]byte
}

// A call is the environment in which a command runs. db and keys are valid only
// for commands with keyScope or databaseScope.
type call struct {
	*conn
	db *backend.DB
	// keys is db for an ordinary request, and a draft in a transaction or script.
	keys keyspace
	// program is the script of an EVAL request, if it has been resolved in advance.
	program *script.Script
}

// Serve handles requests until the connection ends, and returns the reason.
func (h *Handler) Serve(client *clientconn.Conn) error {
	c := &conn{Conn: resp.Conn{Conn: client}, Handler: h}
	for !c.quit {
		if err := c.ReadRequest(); err != nil {
			return c.reportReadError(err)
		}
		if len(c.Words) > 0 {
			c.Counters[clientconn.Requests].Add(1)
			c.handle(c.Words)
		}
		if err := c.FinishRequest(); err != nil {
			return err
		}
	}
	return clientconn.ErrQuit
}

// reportReadError writes the error reply, if any, for an error of ReadRequest. It
// returns the result for Serve.
func (c *conn) reportReadError(err error) error {
	c.RunQueued()
	if protocolErr, ok := errors.AsType[resp.ProtocolError](err); ok {
		c.Write(resp.Error(protocolErr.Error()))
	} else if errors.Is(err, clientconn.ErrNoBufferSpace) {
		c.Write(resp.Error("OOM not enough buffer space for the request"))
	} else {
		return err
	}
	return clientconn.ErrQuit
}

// handle executes or queues one request.
func (c *conn) handle(words [][]byte) {
	r := request{c.lookup(words[0]), words}
	if r.cmd == nil && (isOption(words[0], "POST") || isOption(words[0], "Host:")) {
		c.WarnOnce("HTTP request on a Redis connection; closing it as a possible cross-protocol attack")
		c.RunQueued()
		c.quit = true
		return
	}
	err := c.check(r)
	if err == nil && c.pipeline(r) {
		return
	}
	c.RunQueued()
	var reply resp.Value
	switch {
	case err != nil:
		c.tx.rejected = c.tx.open
	case c.tx.open && r.cmd.scope != controlScope:
		reply, err = c.enqueue(r)
	case c.touchesWatchedKey(r):
		reply, err = c.runWatched(r)
	case r.cmd.has("readonly"):
		reply, err = clientconn.Fetch(c.Conn.Conn, func() (resp.Value, int, error) {
			reply, err := c.run(c.selected, r)
			return reply, replySize(reply), err
		})
	default:
		reply, err = c.run(c.selected, r)
	}
	c.writeResult(reply, err)
}

// writeResult writes the reply for the results of a command.
func (c *conn) writeResult(reply resp.Value, err error) {
	reply = replyFor(reply, err)
	if !c.ReserveReply(replySize(reply)) {
		reply = resp.Error("OOM not enough buffer space for the reply; the command has been executed")
	}
	c.Write(reply)
}

// replySize is like sizeOf, but its result cannot overflow an int.
func replySize(v resp.Value) int { return int(min(sizeOf(v), math.MaxInt)) }

// check returns an error if a request must be rejected without being executed. In
// a transaction, such a request makes EXEC fail.
func (c *conn) check(r request) error {
	switch {
	case !c.Authenticated && (r.cmd == nil || !r.cmd.has("no_auth")):
		return replyError("NOAUTH Authentication required.")
	case r.cmd == nil:
		code, warning := classifyUnknown(r.words[0])
		c.WarnOnce(warning)
		return replyError(unknownCommand(code, r.words))
	case !r.cmd.acceptsLength(len(r.words)):
		return replyError(arityError(r.cmd.name))
	case r.cmd.name == "client" && (isOption(r.words[1], "TRACKING") || isOption(r.words[1], "CACHING")):
		c.WarnOnce("CLIENT TRACKING is not supported; turn off client-side caching " +
			"(rueidis: DisableCache; redis-py: no cache_config; node-redis: no clientSideCache)")
		return replyError(unknownSubcommand("CLIENT", r.words[1]))
	case r.cmd.isScript() && !allEqual(r.cmd.keys(r.words)):
		c.WarnOnce("scripts with several keys are not supported; use one key per lock or rate limit")
		return replyError(textSeveralKeys)
	}
	for i, word := range r.words {
		// A write with an oversized value still runs, to delete the old value.
		if word == nil && !r.cmd.overwritesWith(i) {
			return c.errTooLarge
		}
	}
	return nil
}

// run executes a request on the database with the given index.
func (c *conn) run(index int, r request) (resp.Value, error) {
	if r.cmd.scope == connScope || r.cmd.scope == controlScope {
		return r.cmd.run(call{conn: c}, r.words)
	}
	db, err := c.databases.open(index)
	if err != nil {
		return resp.Null(), err
	}
	return r.cmd.run(call{conn: c, db: db, keys: db}, r.words)
}

// pipeline passes a plain read, write or update to the connection, which may batch it
// with the requests that follow. It reports false for any other request.
func (c *conn) pipeline(r request) bool {
	db := c.databases.opened(c.selected)
	if db == nil || c.tx.open || len(c.tx.watches) > 0 {
		return false
	}
	switch r.cmd.name {
	case "get":
		c.Counters[clientconn.Gets].Add(1)
		c.Get(db, string(r.words[1]), c)
		return true
	case "set", "setex", "psetex":
		value, f, reason := parseSet(r.cmd.name, r.words)
		if reason != "" || !f.isBlind() || c.isTooLarge(value) {
			return false
		}
		c.Counters[clientconn.Sets].Add(1)
		c.Set(db, string(r.words[1]), backend.Item{Value: value}, f.life, func(err error) {
			c.Write(replyFor(okReply(), err))
		})
		return true
	case "incr", "decr", "incrby", "decrby", "incrbyfloat", "expire", "pexpire", "expireat", "pexpireat", "persist":
		return c.queueUpdate(clientconn.CounterUpdate, db, r)
	case "del", "unlink":
		return len(r.words) == 2 && c.queueUpdate(clientconn.Deletion, db, r)
	default:
		return false
	}
}

// queueUpdate queues a request that changes the key in its first argument. It reports
// false if the request is not part of a pipeline.
func (c *conn) queueUpdate(kind clientconn.UpdateKind, db *backend.DB, r request) bool {
	if !c.IsPipelining() {
		return false
	}
	r.words = slices.Clone(r.words) // The connection reuses the slice, but not the bytes.
	c.Update(kind, string(r.words[1]), &update{call: call{conn: c, db: db, keys: db}, request: r})
	return true
}

// An update implements clientconn.Update.
type update struct {
	call    call
	request request
	reply   resp.Value
}

func (u *update) Run(alone bool) (err error) {
	c := u.call
	if !alone {
		c.keys = smallWrites{c.db}
	}
	u.reply, err = u.request.cmd.run(c, u.request.words)
	return err
}

func (u *update) Reply(err error) { u.call.writeResult(u.reply, err) }

// smallWrites is the keyspace of the updates that run concurrently.
type smallWrites struct{ *backend.DB }

// Update is like DB.Update, but returns clientconn.ErrRunAlone instead of writing a large
// value.
func (s smallWrites) Update(ctx context.Context, key string, decide decideFunc) (backend.Entry, uint64, error) {
	isLarge := false
	last, unique, err := s.DB.Update(ctx, key, func(entry *backend.Entry) backend.Mutation {
		change := decide(entry)
		isLarge = len(change.Item.Value) > clientconn.MaxOverlappingValue
		if isLarge {
			return backend.Mutation{}
		}
		return change
	})
	if isLarge {
		return backend.Entry{}, 0, clientconn.ErrRunAlone
	}
	return last, unique, err
}

// ReplyToGet implements clientconn.GetReplier.
func (c *conn) ReplyToGet(_ string, it backend.Item, found bool, err error) {
	c.Write(replyFor(c.itemReply(&it, found, err)))
}
