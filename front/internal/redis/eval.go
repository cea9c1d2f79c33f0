package redis

import (
	"context"
	"crypto/sha1"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/golang/groupcache/lru"
	"golang.org/x/sync/semaphore"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/resp"
	"github.com/peercache/peercache/front/internal/script"
)

const (
	// scriptTimeout limits one run of a script. It is the time after which Redis
	// reports a script as busy.
	scriptTimeout = 5 * time.Second
	// maxRunningScripts limits concurrent scripts, and with that their total memory.
	maxRunningScripts = 8
	// maxCompiledScripts is the number of compiled scripts that a server keeps.
	maxCompiledScripts = 128

	textSeveralKeys = "UNSUPPORTED Scripts take one key, even if several keys have the same hash tag"
)

// cmdEval handles EVAL, EVALSHA and their read-only variants. conn.check has
// verified that the request names at most one distinct key.
func (c call) cmdEval(words [][]byte) (reply resp.Value, err error) {
	keys, args, err := scriptArguments(words)
	if err != nil {
		return resp.Null(), err
	}
	ctx := c.Manager.Ctx
	cmd := c.lookup(words[0])
	program := c.program
	if program == nil {
		program, err = c.scripts.resolve(ctx, request{cmd, words})
	}
	if err != nil {
		return resp.Null(), err
	}
	if cmd.has("readonly") && program.Access() == script.ReadWrite {
		return fail("ERR Can not execute a script with write flag using *_ro command.")
	}
	run := func(d *draft) (err error) {
		if err := c.scripts.running.Acquire(ctx, 1); err != nil {
			return err
		}
		defer c.scripts.running.Release(1)
		limits := script.Limits{Time: scriptTimeout, StringBytes: max(c.Manager.MaxValueBytes, 1<<20)}
		reply, err = program.Run(ctx, limits, keys, args, func(words [][]byte) (resp.Value, error) {
			return c.callFromScript(d, !mayWrite(cmd, program), words)
		})
		if limitErr, ok := errors.AsType[*script.LimitError](err); ok {
			c.WarnOnce("script aborted; see docs/FRONTS.md for the limits and the supported Lua libraries")
			return abortError(limitErr.Error())
		}
		return err
	}
	if len(keys) == 0 {
		err = run(nil)
	} else {
		err = atomically(ctx, c.keys, string(keys[0]), run)
	}
	return reply, err
}

// mayWrite reports whether a command may write. program is its script, or nil.
func mayWrite(cmd *command, program *script.Script) bool {
	return cmd.has("write") && (program == nil || program.Access() != script.ReadOnly)
}

// scriptArguments returns the KEYS and ARGV lists of an EVAL request.
func scriptArguments(words [][]byte) (keys, args [][]byte, err error) {
	switch n, ok := resp.ParseInt(words[2]); {
	case !ok:
		return nil, nil, replyError(textNotInteger)
	case n < 0:
		return nil, nil, replyError("ERR Number of keys can't be negative")
	case n > int64(len(words)-3):
		return nil, nil, replyError("ERR Number of keys can't be greater than number of args")
	default:
		return words[3 : 3+n], words[3+n:], nil
	}
}

func allEqual(keys []string) bool {
	return !slices.ContainsFunc(keys, func(key string) bool { return key != keys[0] })
}

// callFromScript implements redis.call on the draft of the script's key, which is
// nil for a script without keys. Errors that Redis would also report are returned
// as values. An unknown command, or a command that Redis would allow but this
// server refuses, returns a Go error. That aborts the script, so that the
// script cannot commit half of its work.
func (c call) callFromScript(d *draft, readOnly bool, words [][]byte) (resp.Value, error) {
	cmd := c.lookup(words[0])
	switch {
	case cmd == nil:
		_, warning := classifyUnknown(words[0])
		c.WarnOnce(warning)
		return resp.Null(), abortError(
			fmt.Sprintf("UNSUPPORTED Unknown Redis command called from script: '%.32s'", words[0]))
	case !cmd.acceptsLength(len(words)):
		return resp.Error("ERR Wrong number of args calling Redis command from script"), nil
	case cmd.has("noscript"):
		return resp.Error("ERR This Redis command is not allowed from script"), nil
	case readOnly && cmd.has("write"):
		return resp.Error("ERR Write commands are not allowed from read-only scripts."), nil
	}
	isOtherKey := func(key string) bool { return d == nil || key != d.key }
	if cmd.scope == databaseScope || cmd.name == "select" || cmd.name == "info" ||
		slices.ContainsFunc(cmd.keys(words), isOtherKey) {
		c.WarnOnce("scripts may access only the key that is passed as KEYS[1], " +
			"and may not call INFO, SELECT or commands on a whole database")
		return resp.Null(), abortError("UNSUPPORTED Scripts take one key, and may access only KEYS[1]")
	}
	return inlineError(cmd.run(call{conn: c.conn, db: c.db, keys: d}, words))
}

func (c call) cmdScript(words [][]byte) (resp.Value, error) {
	sources, err := c.scripts.open()
	if err != nil {
		return resp.Null(), err
	}
	ctx := c.Manager.Ctx
	sub := strings.ToLower(string(words[1]))
	args := words[2:]
	switch {
	case sub == "load" && len(args) == 1:
		sha := digest(args[0])
		if _, err := c.scripts.compile(sha, args[0]); err != nil {
			return resp.Null(), err
		}
		return resp.String(sha), c.scripts.share(ctx, sha, args[0])
	case sub == "exists" && len(args) > 0:
		var replies []resp.Value
		for _, sha := range args {
			_, found, err := sources.Lookup(ctx, strings.ToLower(string(sha)))
			if err != nil {
				return resp.Null(), err
			}
			replies = append(replies, resp.Bool(found))
		}
		return resp.Array(replies...), nil
	case sub == "load" || sub == "exists":
		return fail(arityError("script|" + sub))
	case sub == "flush" && isFlushMode(args):
		return okReply(), backend.IgnorePartialWrite(sources.Clear(ctx))
	case sub == "flush":
		return fail("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
	case sub == "help":
		return resp.Strings("SCRIPT LOAD <script>|EXISTS <sha1> [<sha1> ...]|FLUSH [ASYNC|SYNC]"), nil
	default:
		return fail(unknownSubcommand("SCRIPT", words[1]))
	}
}

// A scriptStore holds Lua scripts by SHA-1 digest. The source code is kept in a
// cache that all members share, because a client behind a load balancer may send
// SCRIPT LOAD and EVALSHA to different members. If a script is evicted, the client
// receives NOSCRIPT and sends the source again.
type scriptStore struct {
	parent  *peercache.Cache[backend.Item] // cache of database 0
	sources atomic.Pointer[peercache.Cache[[]byte]]
	running *semaphore.Weighted

	mu       sync.Mutex
	compiled *lru.Cache // values are *script.Script
}

func newScriptStore(parent *peercache.Cache[backend.Item]) *scriptStore {
	return &scriptStore{
		parent:   parent,
		running:  semaphore.NewWeighted(maxRunningScripts),
		compiled: lru.New(maxCompiledScripts),
	}
}

func digest(source []byte) string {
	sum := sha1.Sum(source)
	return hex.EncodeToString(sum[:])
}

// open returns the cache of source code, and opens it if necessary.
func (s *scriptStore) open() (*peercache.Cache[[]byte], error) {
	if cache := s.sources.Load(); cache != nil {
		return cache, nil
	}
	cache, err := openCache(s.parent.Node(), s.parent.Name()+"/scripts", peercache.Options[[]byte]{})
	if err == nil {
		s.sources.Store(cache)
	}
	return cache, err
}

// find returns the script with the given digest. If the source cannot be read for
// any reason, the error is NOSCRIPT, from which clients recover.
func (s *scriptStore) find(ctx context.Context, sha string) (*script.Script, error) {
	if sources, err := s.open(); err == nil {
		if source, found, _ := sources.Lookup(ctx, sha); found {
			return s.compile(sha, source)
		}
	}
	return nil, replyError("NOSCRIPT No matching script. Please use EVAL.")
}

// compile returns the compiled form of source, whose digest is sha.
func (s *scriptStore) compile(sha string, source []byte) (*script.Script, error) {
	s.mu.Lock()
	cached, ok := s.compiled.Get(sha)
	s.mu.Unlock()
	if ok {
		return cached.(*script.Script), nil
	}
	program, err := script.Compile(source)
	if err != nil {
		return nil, replyError(err.Error())
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.compiled.Add(sha, program)
	return program, nil
}

// share makes a script available to EVALSHA on all members.
func (s *scriptStore) share(ctx context.Context, sha string, source []byte) error {
	sources, err := s.open()
	if err != nil {
		return err
	}
	if _, found, err := sources.Lookup(ctx, sha); found || err != nil {
		return err
	}
	return backend.IgnorePartialWrite(sources.Set(ctx, sha, source))
}

// resolve returns the script that an EVAL or EVALSHA request runs.
func (s *scriptStore) resolve(ctx context.Context, r request) (*script.Script, error) {
	if strings.HasPrefix(r.cmd.name, "evalsha") {
		return s.find(ctx, strings.ToLower(string(r.words[1])))
	}
	sha := digest(r.words[1])
	program, err := s.compile(sha, r.words[1])
	if err == nil {
		s.share(ctx, sha, r.words[1]) // The script can run even if this fails.
	}
	return program, err
}
