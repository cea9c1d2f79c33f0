package script

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/front/internal/resp"
)

func words(s string) [][]byte { return bytes.Fields([]byte(s)) }

func fakeCall(command [][]byte) (resp.Value, error) {
	switch strings.ToLower(string(command[0])) {
	case "echo":
		return resp.Bulk(command[len(command)-1]), nil
	case "ping":
		return resp.Status("PONG"), nil
	case "get":
		return resp.Null(), nil
	case "set":
		return resp.Status("OK"), nil
	case "time":
		return resp.Strings("1783228800", "250000"), nil
	}
	return resp.Error("ERR Unknown Redis command called from script"), nil
}

func render(v resp.Value) string {
	switch v.Kind {
	case resp.KindStatus:
		return "+" + string(v.Bytes)
	case resp.KindError:
		return "-" + string(v.Bytes)
	case resp.KindInt:
		return fmt.Sprint(v.Int)
	case resp.KindBulk:
		return fmt.Sprintf("%q", v.Bytes)
	case resp.KindArray:
		var elems []string
		for _, elem := range v.Elems {
			elems = append(elems, render(elem))
		}
		return fmt.Sprint(elems)
	default:
		return "nil"
	}
}

func mustCompile(t testing.TB, source string) *Script {
	t.Helper()
	s, err := Compile([]byte(source))
	require.NoError(t, err, source)
	return s
}

func eval(t *testing.T, source string) (string, error) {
	t.Helper()
	limits := Limits{Time: time.Hour, StringBytes: 1000}
	reply, err := mustCompile(t, source).Run(t.Context(), limits, words("k"), words("10"), fakeCall)
	return render(reply), err
}

func readFile(t testing.TB, name string) string {
	t.Helper()
	data, err := os.ReadFile("testdata/" + name)
	require.NoError(t, err)
	return strings.TrimSpace(string(data))
}

// recorded maps scripts to the replies of Redis 7.0.15 to EVAL script 1 k 10.
func recorded(t testing.TB) map[string]string {
	cases := map[string]string{}
	for entry := range strings.SplitSeq(readFile(t, "redis.txt"), "\n\n") {
		source, reply, _ := strings.Cut(entry, "\n=> ")
		cases[source] = reply
	}
	return cases
}

func TestRepliesMatchRedis(t *testing.T) {
	for source, want := range recorded(t) {
		got, err := eval(t, source)
		assert.NoError(t, err, source)
		assert.Equal(t, want, got, source)
	}
}

func TestRateLimiter(t *testing.T) {
	var last string
	call := func(command [][]byte) (resp.Value, error) {
		last = fmt.Sprintf("%s", command)
		return fakeCall(command)
	}
	s := mustCompile(t, readFile(t, "gcra.lua"))
	reply, err := s.Run(t.Context(), Limits{}, words("k"), words("4 4 2 1"), call)
	require.NoError(t, err)
	assert.Equal(t, `[1 3 "-1" "0.5"]`, render(reply))
	assert.Equal(t, "[SET k 300000000.75 EX 1]", last)
}

func TestErrorReplies(t *testing.T) {
	cases := map[string]string{
		"local t\n\nt.x = 1":           "on @user_script:3.",
		"return _G['(set)']":           "nonexistent global",
		"getmetatable('').__index = 1": "readonly",
		"unpack({}, 1, 8001)":          "too many results",
	}
	for name := range strings.FieldsSeq(`os io debug package require module loadfile dofile print
		getfenv setfenv newproxy`) {
		cases["return "+name] = "nonexistent global variable '" + name + "'"
	}
	for source, want := range cases {
		got, err := eval(t, source)
		assert.NoError(t, err, source)
		assert.Contains(t, got, want, source)
	}
}

// TestMissingFeaturesAbort covers scripts that Redis would run to the end. A Lua
// error would make the caller commit only some of their writes.
func TestMissingFeaturesAbort(t *testing.T) {
	cases := map[string]string{
		"redis.setresp(3)":                  "redis.setresp(3)",
		"return {map={}}":                   "'map'",
		"return {1,{set={}}}":               "'set'",
		"return {big_number='1'}":           "'big_number'",
		"string.match('', ('a?'):rep(201))": "pattern depth",
		`cjson.decode('"\255"')`:            "cjson.decode",
		`cjson.decode('{"a":"x\ny"}')`:      "cjson.decode",
		"cjson.decode('[nan,0x10,+1,01]')":  "cjson.decode",

		"return {verbatim_string={format='txt',string='a'}}":    "'verbatim_string'",
		"cjson.decode(('['):rep(101)..(']'):rep(101))":          "JSON depth",
		"local t for i=1,101 do t={t} end cjson.encode(t)":      "JSON depth",
		"local function f(n) if n>0 then f(n-1) end end f(210)": "call depth",

		"local function f(n,...) if n>0 then f(n-1,unpack({},1,3000)) end end f(6)": "stack size",
	}
	for name := range strings.FieldsSeq(`cmsgpack struct coroutine load loadstring collectgarbage
		gcinfo table.foreach table.foreachi string.dump string.gfind redis.acl_check_cmd cjson.new
		cjson.encode_max_depth cjson.encode_sparse_array`) {
		cases[name+"()"] = name
	}
	for source, want := range cases {
		for _, form := range []string{
			"%s", "return {pcall(function() %s end)}", "return {xpcall(error,function() %s end)}",
		} {
			_, err := eval(t, fmt.Sprintf(form, source))
			assert.IsType(t, &LimitError{}, err, form, source)
			assert.ErrorContains(t, err, want, form, source)
		}
	}
}

func TestCompileErrors(t *testing.T) {
	for _, c := range []struct{ source, want string }{
		{"return +", "1: syntax error near '+'"},
		{"\nif", "2: syntax error near '<eof>'"},
		{"break", "no loop"},
		{"#!lua\nif", "2: syntax error"},
		{"::a::", "goto"},
	} {
		_, err := Compile([]byte(c.source))
		assert.ErrorContains(t, err, "ERR Error compiling script (new function): user_script:")
		assert.ErrorContains(t, err, c.want)
	}
}

func TestCompileLimits(t *testing.T) {
	for _, c := range []struct{ source, want string }{
		{strings.Repeat("local a ", 199) + "a = a .. a", "local variable"},
		{strings.Repeat(" ", maxSourceBytes+1), "longer"},
		{"return " + strings.Repeat("not ", maxSyntaxDepth) + "1", "syntax levels"},
		{strings.Repeat("f=function() end ", maxFunctions+1), "too many functions"},
		{"return {" + strings.Repeat("1,", 50) + "f()}", "multiple of 50"},
	} {
		_, err := Compile([]byte(c.source))
		assert.Regexp(t, "^ABORTED ", err)
		assert.ErrorContains(t, err, c.want)
	}
}

// TestLimits runs finite scripts on small budgets. Protected calls must not
// catch the abort.
func TestLimits(t *testing.T) {
	for resource, sources := range map[string][]string{
		"string size": {
			"s:rep(2)", "s=s..s", "string.format('%s%s',s,s)", "s:gsub('x','yy')", "table.concat({s,s})",
			"cjson.encode({s,s})",
		},
		"instruction": {
			"for i=1,30000 do end", "s:find('x*y')", "for i=1,500 do pcall(error) end",
			"local t={s:byte(1,-1)} for i=1,3 do table.sort(t,function() for j=1,9 do end end) end",
		},
		"memory": {
			"local t={} t[5000]=1", "local t={} s,t[5000]=1,1", "s={[5000]=1}", "rawset({},5000,1)",
			"table.insert({},5000,1)", "s={unpack({},1,5000)}", "for i=1,1000 do s={} end",
			"for i=1,1000 do s=function() end end", "for i=1,1000 do local function f() end end",
			"local t={} for i=1,500 do t[-i]=1 end", "for i=1,200 do s:upper() end",
			"for i=1,200 do redis.call('echo',s) end", "for i=1,200 do pcall(error,s) end",
			"local t={} for i=1,200 do t[i]=s end return t",
		},
		"reply depth": {"for i=1,101 do s={s} end return s"},
		"pcall depth": {"local function f(n) if n>0 then pcall(f,n-1) end end f(17)"},
	} {
		for _, source := range sources {
			for _, form := range []string{
				"%s", "return {pcall(function() %s end)}", "return {xpcall(error,function() %s end)}",
			} {
				r := newRun(t.Context(), t.Context(), 1000)
				r.call = fakeCall
				r.steps = 20_000
				r.memory = 100_000
				_, err := r.execute(mustCompile(t, "local s=('x'):rep(600) "+fmt.Sprintf(form, source)))
				assert.Equal(t, exceeded(resource), err, form, source)
			}
		}
	}
}

func TestAborts(t *testing.T) {
	s := mustCompile(t, "xpcall(function() pcall(redis.pcall,'a') end, function() redis.call('b') end) redis.call('c')")
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		failure := errors.New("failure")
		for _, c := range []struct {
			command func() error
			want    error
		}{
			{func() error { return failure }, failure},
			{func() error { time.Sleep(time.Minute); return nil }, exceeded("time")},
			{func() error { cancel(); return nil }, context.Canceled},
		} {
			calls := 0
			_, err := s.Run(ctx, Limits{Time: time.Second}, nil, nil, func([][]byte) (resp.Value, error) {
				calls++
				return resp.Null(), c.command()
			})
			assert.Equal(t, c.want, err)
			assert.Equal(t, 1, calls)
		}
	})
}

func TestRunsAreIsolated(t *testing.T) {
	s := mustCompile(t, "KEYS[1]=KEYS[1]..'x' table.insert(ARGV,1) return {KEYS[1],#ARGV}")
	keys := words("k")
	var wg sync.WaitGroup
	for range 16 {
		wg.Go(func() {
			reply, err := s.Run(t.Context(), Limits{}, keys, nil, fakeCall)
			assert.NoError(t, err)
			assert.Equal(t, `["kx" 1]`, render(reply))
		})
	}
	wg.Wait()
}

func BenchmarkThreeCalls(b *testing.B) {
	s := mustCompile(b, readFile(b, "gcra.lua"))
	keys := words("k")
	args := words("4 4 2 1")
	b.ReportAllocs()
	for b.Loop() {
		if _, err := s.Run(b.Context(), Limits{}, keys, args, fakeCall); err != nil {
			b.Fatal(err)
		}
	}
}

func FuzzScript(f *testing.F) {
	for source := range recorded(f) {
		f.Add(source)
	}
	f.Fuzz(func(t *testing.T, source string) {
		s, err := Compile([]byte(source))
		if err != nil {
			require.Regexp(t, "^(ERR|ABORTED) [^\r\n]*$", err.Error())
			return
		}
		limits := Limits{Time: 20 * time.Millisecond, StringBytes: 1000}
		reply, err := s.Run(t.Context(), limits, words("k"), words("10"), fakeCall)
		if err != nil {
			require.IsType(t, &LimitError{}, err)
			// gopher-lua reports some stack overflows as an index of -1.
			if !strings.HasSuffix(err.Error(), "index out of range [-1]") {
				require.NotContains(t, err.Error(), "internal error")
			}
		} else if reply.Kind == resp.KindError || reply.Kind == resp.KindStatus {
			require.False(t, bytes.ContainsAny(reply.Bytes, "\r\n"))
		}
	})
}
