// Package script runs the Lua scripts of the Redis EVAL command in a sandbox,
// with the semantics of Redis 7.0.
//
// The parser and the virtual machine come from gopher-lua, which has no resource
// accounting. This package adds it in three places: Compile rewrites the
// operations that allocate into calls of metered functions, a hook counts
// instructions, and metered libraries replace the standard ones. Every run has
// its own interpreter, so runs share nothing but bytecode.
package script

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	lua "github.com/yuin/gopher-lua"

	"github.com/peercache/peercache/front/internal/resp"
)

// Bounds on one run.
const (
	maxSteps      = 10_000_000 // instructions, plus equivalent work in libraries
	baseMemory    = 64 << 20   // bytes; see Limits.StringBytes
	maxCallDepth  = 200        // per pcall level
	maxStackSlots = 16 << 10   // per pcall level
	maxPcallDepth = 16
	maxResults    = 8000 // of unpack and string.byte
	maxValueDepth = 100  // nesting of replies and of JSON
)

// Estimated costs of gopher-lua's objects, including spare capacity.
const (
	objectBytes  = 160  // empty table, closure or reply element
	slotBytes    = 48   // array element or upvalue
	entryBytes   = 256  // hash entry
	storageBytes = 3072 // preallocated by the first assignments to a table

	bytesPerStep = 64 // bytes scanned in the time of one instruction
)

// Limits holds the configurable bounds on one run.
type Limits struct {
	// Time bounds the duration of the run, including the time spent in
	// commands. Zero means 5 seconds.
	Time time.Duration

	// StringBytes bounds the length of each string that the script builds. Zero
	// means 1 MiB. In total, a run may allocate about 64 MiB plus eight times
	// StringBytes, counting its reply and objects that it no longer uses.
	StringBytes int
}

// A LimitError reports that a script was aborted for exceeding a bound, for
// using a feature of Redis that the sandbox lacks, or because of a recovered
// panic. Its text is a Redis error reply.
type LimitError struct {
	reason string
}

func (e *LimitError) Error() string {
	return "ABORTED Script aborted: " + e.reason
}

func exceeded(resource string) error { return &LimitError{resource + " limit exceeded"} }

// unsupported reports a feature that Redis has and the sandbox lacks. A Lua
// error would not do: the caller would commit the writes made so far, although
// Redis would have run the rest of the script too.
func unsupported(feature string) error { return &LimitError{feature + " is not supported"} }

// A CallFunc runs a command for redis.call and redis.pcall. There is at least
// one word; the words are non-nil and owned by the callee. An ordinary command
// error is a KindError value. A Go error aborts the script.
type CallFunc func(words [][]byte) (resp.Value, error)

// A Script is a compiled script. It is immutable and safe for concurrent use.
type Script struct {
	proto  *lua.FunctionProto
	sha    string
	access Access
}

// Access returns the access that the script declares. Run does not enforce it.
func (s *Script) Access() Access { return s.access }

// Run runs the script on the calling goroutine and returns its reply. An
// uncaught Lua error is a KindError reply. A non-nil error means that the
// script was aborted, which pcall cannot prevent: it is an error returned by
// the call function, the error of ctx, or a *LimitError.
func (s *Script) Run(ctx context.Context, limits Limits, keys, args [][]byte, call CallFunc) (resp.Value, error) {
	deadline, cancel := context.WithTimeout(ctx, cmp.Or(limits.Time, 5*time.Second))
	defer cancel()
	r := newRun(ctx, deadline, cmp.Or(limits.StringBytes, 1<<20))
	r.keys = keys
	r.args = args
	r.call = call
	return r.execute(s)
}

// A run is the state of one execution of a script.
type run struct {
	*lua.LState               // the interpreter of the current pcall level
	pcallStates []*lua.LState // reusable interpreters, indexed by pcallDepth
	pcallDepth  int

	ctx        context.Context
	deadline   context.Context // ctx, bounded by Limits.Time
	keys, args [][]byte
	call       CallFunc

	maxString int
	steps     int   // remaining
	memory    int64 // remaining bytes
	err       error // the reason for aborting

	tables     map[*lua.LTable]tableInfo
	stringMeta *lua.LTable
	random     rand.PCG
	null       lua.LValue // cjson.null
	raised     lua.LValue // the error in flight, if a builtin raised it
}

func newRun(ctx, deadline context.Context, maxString int) *run {
	return &run{
		ctx:       ctx,
		deadline:  deadline,
		maxString: maxString,
		steps:     maxSteps,
		memory:    baseMemory + 8*min(int64(maxString), 1<<32),
		tables:    map[*lua.LTable]tableInfo{},
	}
}

// uncaught is the panic value of a Lua error outside any pcall.
type uncaught struct{}

func (r *run) execute(s *Script) (reply resp.Value, err error) {
	defer func() {
		switch p := recover(); {
		case r.err != nil:
			err = r.err
		case p != nil && p != uncaught{}:
			err = &LimitError{singleLine(fmt.Sprintf("internal error: %v", p))}
		}
	}()
	r.LState = r.newState()
	r.Panic = func(*lua.LState) {
		r.checkOverflow(r.Get(-1))
		reply = r.uncaughtReply(s.sha)
		panic(uncaught{})
	}
	r.openGlobals()
	return r.toReply(r.apply(r.NewFunctionFromProto(s.proto)), 0), nil
}

// checkOverflow aborts the run if the Lua error failure is gopher-lua's report
// of a full stack. The stacks of Redis are larger.
func (r *run) checkOverflow(failure lua.LValue) {
	switch text := lua.LVAsString(failure); {
	case failure == r.raised: // a script may raise any text
	case strings.HasSuffix(text, " stack overflow"):
		r.abort(exceeded("call depth"))
	case strings.HasSuffix(text, " registry overflow"):
		r.abort(exceeded("stack size"))
	}
	r.raised = nil
}

// uncaughtReply formats the Lua error at the top of the stack.
func (r *run) uncaughtReply(sha string) resp.Value {
	text := "ERR " + toString(r.Get(-1))
	if t, ok := r.Get(-1).(*lua.LTable); ok {
		text = cmp.Or(lua.LVAsString(t.RawGetString("err")), "ERR unknown error")
	}
	where := strings.TrimSuffix(cmp.Or(r.position(0), r.position(1), chunkName), ": ")
	return resp.Error(singleLine(text) + " script: " + sha + ", on @" + where + ".")
}

// newState returns an interpreter without libraries. It need not be closed.
func (r *run) newState() *lua.LState {
	state := lua.NewState(lua.Options{
		SkipOpenLibs:     true,
		CallStackSize:    maxCallDepth,
		RegistrySize:     128,
		RegistryGrowStep: 1024,
		RegistryMaxSize:  maxStackSlots,
	})
	state.SetContext(&instructionHook{context.Background(), r})
	return state
}

// An instructionHook counts instructions. gopher-lua has no debug hooks, but it
// calls the Done method of its context before every instruction.
type instructionHook struct {
	context.Context
	run *run
}

func (h *instructionHook) Done() <-chan struct{} {
	h.run.step(1)
	return nil
}

// abort ends the run with err. It does not return.
func (r *run) abort(err error) {
	r.err = err
	panic(err)
}

// step accounts for the work of n instructions and checks the deadline.
func (r *run) step(n int) {
	r.steps -= n
	if r.steps < 0 {
		r.abort(exceeded("instruction"))
	}
	if r.deadline.Err() != nil {
		r.abort(cmp.Or(r.ctx.Err(), exceeded("time")))
	}
}

// allocate accounts for count objects of size bytes each.
func (r *run) allocate(count, size int) {
	r.memory -= int64(count) * int64(size)
	if r.memory < 0 {
		r.abort(exceeded("memory"))
	}
	r.step(1)
}

// checkLength aborts the run if a string of n bytes would be too long.
func (r *run) checkLength(n int64) {
	if n > int64(r.maxString) {
		r.abort(exceeded("string size"))
	}
}

// write appends parts to a string under construction, within the limits.
func (r *run) write(b *strings.Builder, parts ...string) {
	for _, s := range parts {
		r.checkLength(int64(b.Len()) + int64(len(s)))
		r.allocate(len(s), 1)
		b.WriteString(s)
	}
}

// copyBytes returns a non-nil copy of s and accounts for it.
func (r *run) copyBytes(s string) []byte {
	r.allocate(len(s), 1)
	return []byte(s)
}
