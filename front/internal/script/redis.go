package script

import (
	"crypto/sha1"
	"encoding/hex"
	"strings"

	lua "github.com/yuin/gopher-lua"

	"github.com/peercache/peercache/front/internal/resp"
)

func (r *run) openRedis() *lua.LTable {
	t := r.newLibrary(library{
		"call":               (*run).redisCall,
		"pcall":              func(r *run) int { return r.results(r.fromReply(r.command())) },
		"error_reply":        func(r *run) int { return r.lineReply("err") },
		"status_reply":       func(r *run) int { return r.lineReply("ok") },
		"sha1hex":            (*run).redisSHA1Hex,
		"log":                (*run).redisLog,
		"replicate_commands": func(r *run) int { return r.results(lua.LTrue) },
		"setresp":            (*run).redisSetResp,
		"set_repl":           func(*run) int { return 0 }, // every write is replicated
	}, "redis.acl_check_cmd", "redis.breakpoint", "redis.debug")
	for flags, name := range []string{"REPL_NONE", "REPL_AOF", "REPL_REPLICA", "REPL_ALL"} {
		t.RawSetString(name, lua.LNumber(flags))
	}
	t.RawSetString("REPL_SLAVE", t.RawGetString("REPL_REPLICA"))
	for level, name := range []string{"LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"} {
		t.RawSetString(name, lua.LNumber(level))
	}
	t.RawSetString("REDIS_VERSION", lua.LString("7.0.0"))
	t.RawSetString("REDIS_VERSION_NUM", lua.LNumber(0x070000))
	return t
}

func (r *run) redisCall() int {
	reply := r.command()
	if reply.Kind == resp.KindError {
		return r.raise(r.fromReply(reply))
	}
	return r.results(r.fromReply(reply))
}

// command runs the Redis command whose name and arguments are on the Lua stack.
func (r *run) command() resp.Value {
	if r.GetTop() == 0 {
		return resp.Error("ERR Please specify at least one argument for this redis lib call")
	}
	r.allocate(r.GetTop(), slotBytes)
	words := make([][]byte, r.GetTop())
	for i := range words {
		switch v := r.Get(i + 1).(type) {
		case lua.LString:
			words[i] = r.copyBytes(string(v))
		case lua.LNumber:
			words[i] = r.copyBytes(formatNumber(float64(v), 17))
		default:
			return resp.Error("ERR Lua redis lib command arguments must be strings or integers")
		}
	}
	reply, err := r.call(words)
	if err != nil {
		r.abort(err)
	}
	return reply
}

// lineReply implements redis.error_reply and redis.status_reply.
func (r *run) lineReply(field string) int {
	if r.GetTop() != 1 || r.Get(1).Type() != lua.LTString {
		return r.results(r.newRecord("err", "ERR wrong number or type of arguments"))
	}
	text := r.stringArg(1)
	if field == "err" {
		text = strings.Trim(strings.TrimPrefix(text, "-"), "\r\n")
		if !strings.Contains(text, " ") {
			text = "ERR " + text
		}
	}
	return r.results(r.newRecord(field, text))
}

func (r *run) redisSHA1Hex() int {
	if r.GetTop() != 1 {
		r.raise(r.newRecord("err", "ERR wrong number of arguments"))
	}
	var data []byte
	if lua.LVCanConvToString(r.Get(1)) {
		data = r.copyBytes(r.stringArg(1))
	}
	return r.results(lua.LString(sha1Hex(data)))
}

func sha1Hex(data []byte) string {
	sum := sha1.Sum(data)
	return hex.EncodeToString(sum[:])
}

// redisLog checks its arguments and discards the message.
func (r *run) redisLog() int {
	if r.GetTop() < 2 {
		r.raise(r.newRecord("err", "ERR redis.log() requires two arguments or more."))
	}
	if level := r.intArg(1); level < 0 || level > 3 {
		r.raise(r.newRecord("err", "ERR Invalid debug level."))
	}
	return 0
}

func (r *run) redisSetResp() int {
	if version := r.intArg(1); version == 3 {
		r.abort(unsupported("redis.setresp(3)"))
	} else if version != 2 {
		r.raise(r.newRecord("err", "ERR RESP version must be 2 or 3."))
	}
	return 0
}

// newRecord returns a table with one string field.
func (r *run) newRecord(field, text string) *lua.LTable {
	r.allocate(1, objectBytes+3*entryBytes+len(text))
	t := r.CreateTable(0, 1)
	t.RawSetString(field, lua.LString(text))
	return t
}

// newList returns an empty table with capacity for n elements.
func (r *run) newList(n int) *lua.LTable {
	r.allocate(1, objectBytes+n*slotBytes)
	return r.CreateTable(n, 0)
}

func (r *run) stringList(words [][]byte) *lua.LTable {
	t := r.newList(len(words))
	for _, word := range words {
		t.Append(r.fromReply(resp.Bulk(word)))
	}
	return t
}

// fromReply converts a command's reply to Lua by the rules for RESP2.
func (r *run) fromReply(reply resp.Value) lua.LValue {
	switch reply.Kind {
	case resp.KindStatus:
		return r.newRecord("ok", string(reply.Bytes))
	case resp.KindError:
		return r.newRecord("err", string(reply.Bytes))
	case resp.KindInt:
		return lua.LNumber(reply.Int)
	case resp.KindBulk, resp.KindVerbatim:
		r.allocate(len(reply.Bytes), 1)
		return lua.LString(reply.Bytes)
	case resp.KindArray, resp.KindMap:
		t := r.newList(len(reply.Elems))
		for _, elem := range reply.Elems {
			t.Append(r.fromReply(elem))
		}
		return t
	default:
		return lua.LFalse
	}
}

// toReply converts a script's result. A value that occurs several times in the
// result is accounted for each time.
func (r *run) toReply(value lua.LValue, depth int) resp.Value {
	r.allocate(1, objectBytes)
	switch v := value.(type) {
	case lua.LBool:
		if v {
			return resp.Int(1)
		}
	case lua.LNumber:
		return resp.Int(toInt64(float64(v)))
	case lua.LString:
		return resp.Bulk(r.copyBytes(string(v)))
	case *lua.LTable:
		return r.tableReply(v, depth+1)
	}
	return resp.Null()
}

func (r *run) tableReply(t *lua.LTable, depth int) resp.Value {
	if depth > maxValueDepth {
		r.abort(exceeded("reply depth"))
	}
	if s, ok := t.RawGetString("err").(lua.LString); ok {
		return resp.Value{Kind: resp.KindError, Bytes: r.copyBytes(singleLine(string(s)))}
	}
	if s, ok := t.RawGetString("ok").(lua.LString); ok {
		return resp.Value{Kind: resp.KindStatus, Bytes: r.copyBytes(singleLine(string(s)))}
	}
	if n, ok := t.RawGetString("double").(lua.LNumber); ok {
		return resp.String(formatNumber(float64(n), 17))
	}
	for _, field := range []string{"map", "set", "big_number", "verbatim_string"} {
		marker := lua.LTTable // Redis ignores a field of any other type
		if field == "big_number" {
			marker = lua.LTString
		}
		if t.RawGetString(field).Type() == marker {
			r.abort(unsupported("reply type '" + field + "'"))
		}
	}
	var elems []resp.Value
	for i := 1; t.RawGetInt(i) != lua.LNil; i++ {
		elems = append(elems, r.toReply(t.RawGetInt(i), depth))
	}
	return resp.Array(elems...)
}

// singleLine makes text safe to send as a status or an error.
func singleLine(text string) string {
	return strings.ReplaceAll(strings.ReplaceAll(text, "\r", " "), "\n", " ")
}
