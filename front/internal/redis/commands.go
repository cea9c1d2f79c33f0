package redis

import (
	"maps"
	"slices"
	"strings"

	"github.com/peercache/peercache/front/internal/resp"
)

// A command describes a Redis command.
type command struct {
	name string
	// arity is the number of words in the request, including the command name.
	// A negative arity -n means at least n words.
	arity                      int
	flags                      string // as reported by COMMAND
	firstKey, lastKey, keyStep int    // positions of the key arguments
	scope                      scope
	// run receives the words of the request, starting with the command name. Its
	// reply is ignored if it returns an error.
	run func(c call, words [][]byte) (resp.Value, error)
}

// A scope is the state that a command accesses. It determines how the command runs
// in a transaction.
type scope int

const (
	keyScope      scope = iota // the keys that the request names
	databaseScope              // whole databases
	connScope                  // the connection or the server, but no keys
	controlScope               // the transaction itself; never queued by MULTI
)

// newCommands returns the supported commands by name.
func newCommands() map[string]*command {
	list := []*command{
		{"get", 2, "readonly fast", 1, 1, 1, keyScope, call.cmdGet},
		{"set", -3, "write denyoom", 1, 1, 1, keyScope, call.cmdSet},
		{"setnx", 3, "write denyoom fast", 1, 1, 1, keyScope, call.cmdSet},
		{"setex", 4, "write denyoom", 1, 1, 1, keyScope, call.cmdSet},
		{"psetex", 4, "write denyoom", 1, 1, 1, keyScope, call.cmdSet},
		{"getset", 3, "write denyoom fast", 1, 1, 1, keyScope, call.cmdSet},
		{"getdel", 2, "write fast", 1, 1, 1, keyScope, call.cmdGetDel},
		{"getex", -2, "write fast", 1, 1, 1, keyScope, call.cmdGetEX},
		{"mget", -2, "readonly fast", 1, -1, 1, keyScope, call.cmdMGet},
		{"mset", -3, "write denyoom", 1, -1, 2, keyScope, call.cmdMSet},
		{"msetnx", -3, "write denyoom", 1, -1, 2, keyScope, call.cmdMSetNX},
		{"append", 3, "write denyoom fast", 1, 1, 1, keyScope, call.cmdAppend},
		{"strlen", 2, "readonly fast", 1, 1, 1, keyScope, call.cmdStrLen},
		{"incr", 2, "write denyoom fast", 1, 1, 1, keyScope, call.cmdIncr},
		{"decr", 2, "write denyoom fast", 1, 1, 1, keyScope, call.cmdIncr},
		{"incrby", 3, "write denyoom fast", 1, 1, 1, keyScope, call.cmdIncr},
		{"decrby", 3, "write denyoom fast", 1, 1, 1, keyScope, call.cmdIncr},
		{"incrbyfloat", 3, "write denyoom fast", 1, 1, 1, keyScope, call.cmdIncrByFloat},
		{"getrange", 4, "readonly", 1, 1, 1, keyScope, call.cmdGetRange},
		{"substr", 4, "readonly", 1, 1, 1, keyScope, call.cmdGetRange},
		{"setrange", 4, "write denyoom", 1, 1, 1, keyScope, call.cmdSetRange},

		{"del", -2, "write", 1, -1, 1, keyScope, call.cmdDel},
		{"unlink", -2, "write fast", 1, -1, 1, keyScope, call.cmdDel},
		{"exists", -2, "readonly fast", 1, -1, 1, keyScope, call.cmdExists},
		{"touch", -2, "readonly fast", 1, -1, 1, keyScope, call.cmdExists},
		{"expire", -3, "write fast", 1, 1, 1, keyScope, call.cmdExpire},
		{"pexpire", -3, "write fast", 1, 1, 1, keyScope, call.cmdExpire},
		{"expireat", -3, "write fast", 1, 1, 1, keyScope, call.cmdExpire},
		{"pexpireat", -3, "write fast", 1, 1, 1, keyScope, call.cmdExpire},
		{"ttl", 2, "readonly fast", 1, 1, 1, keyScope, call.cmdTTL},
		{"pttl", 2, "readonly fast", 1, 1, 1, keyScope, call.cmdTTL},
		{"expiretime", 2, "readonly fast", 1, 1, 1, keyScope, call.cmdTTL},
		{"pexpiretime", 2, "readonly fast", 1, 1, 1, keyScope, call.cmdTTL},
		{"persist", 2, "write fast", 1, 1, 1, keyScope, call.cmdPersist},
		{"type", 2, "readonly fast", 1, 1, 1, keyScope, call.cmdType},
		{"keys", 2, "readonly", 0, 0, 0, databaseScope, call.cmdKeys},
		{"scan", -2, "readonly", 0, 0, 0, databaseScope, call.cmdScan},
		{"randomkey", 1, "readonly", 0, 0, 0, databaseScope, call.cmdRandomKey},
		{"dbsize", 1, "readonly fast", 0, 0, 0, databaseScope, call.cmdDBSize},
		{"flushdb", -1, "write", 0, 0, 0, databaseScope, call.cmdFlush},
		{"flushall", -1, "write", 0, 0, 0, databaseScope, call.cmdFlush},
		{"object", -2, "readonly", 2, 2, 1, keyScope, call.cmdObject},

		{"ping", -1, "fast", 0, 0, 0, connScope, call.cmdPing},
		{"echo", 2, "fast", 0, 0, 0, connScope, call.cmdEcho},
		{"hello", -1, "noscript loading stale fast no_auth", 0, 0, 0, connScope, call.cmdHello},
		{"auth", -2, "noscript loading stale fast no_auth", 0, 0, 0, connScope, call.cmdAuth},
		{"select", 2, "loading stale fast", 0, 0, 0, connScope, call.cmdSelect},
		{"client", -2, "noscript loading stale", 0, 0, 0, connScope, call.cmdClient},
		{"info", -1, "loading stale", 0, 0, 0, connScope, call.cmdInfo},
		{"time", 1, "loading stale fast", 0, 0, 0, connScope, call.cmdTime},
		{"reset", 1, "noscript loading stale fast no_auth", 0, 0, 0, controlScope, call.cmdReset},
		{"quit", -1, "noscript loading stale fast no_auth", 0, 0, 0, controlScope, call.cmdQuit},
		{"command", -1, "loading stale", 0, 0, 0, connScope, call.cmdCommand},
		{"config", -2, "admin noscript loading stale", 0, 0, 0, connScope, call.cmdConfig},

		{"multi", 1, "noscript loading stale fast", 0, 0, 0, controlScope, call.cmdMulti},
		{"exec", 1, "noscript loading stale", 0, 0, 0, controlScope, call.cmdExec},
		{"discard", 1, "noscript loading stale fast", 0, 0, 0, controlScope, call.cmdDiscard},
		{"watch", -2, "noscript loading stale fast", 1, -1, 1, controlScope, call.cmdWatch},
		{"unwatch", 1, "noscript loading stale fast", 0, 0, 0, connScope, call.cmdUnwatch},

		{"eval", -3, "write noscript movablekeys", 0, 0, 0, keyScope, call.cmdEval},
		{"evalsha", -3, "write noscript movablekeys", 0, 0, 0, keyScope, call.cmdEval},
		{"eval_ro", -3, "readonly noscript movablekeys", 0, 0, 0, keyScope, call.cmdEval},
		{"evalsha_ro", -3, "readonly noscript movablekeys", 0, 0, 0, keyScope, call.cmdEval},
		{"script", -2, "noscript", 0, 0, 0, connScope, call.cmdScript},
	}
	commands := make(map[string]*command, len(list))
	for _, cmd := range list {
		commands[cmd.name] = cmd
	}
	return commands
}

func (cmd *command) has(flag string) bool { return strings.Contains(cmd.flags, flag) }

// isScript reports whether the command is EVAL or one of its variants.
func (cmd *command) isScript() bool { return strings.HasPrefix(cmd.name, "eval") }

// acceptsLength reports whether a request for the command may have n words.
func (cmd *command) acceptsLength(n int) bool {
	if cmd.arity > 0 {
		return n == cmd.arity
	}
	return n >= -cmd.arity
}

// lacksValue reports whether a request for MSET or MSETNX ends with a key. Redis
// detects this error when it runs the command, so a transaction is not discarded.
func lacksValue(words [][]byte) bool { return len(words)%2 == 0 }

// keys returns the keys that a request accesses.
func (cmd *command) keys(words [][]byte) []string {
	switch {
	case cmd.isScript():
		keys, _, _ := scriptArguments(words)
		return keysOf(keys, 1)
	case cmd.firstKey == 0 || cmd.firstKey >= len(words) || (cmd.keyStep == 2 && lacksValue(words)):
		return nil
	case cmd.lastKey < 0:
		return keysOf(words[cmd.firstKey:], cmd.keyStep)
	default:
		return []string{string(words[cmd.firstKey])}
	}
}

// overwritesWith reports whether word i of a request is a value that replaces
// the value of a key. It ignores the NX and XX options of SET.
func (cmd *command) overwritesWith(i int) bool {
	switch cmd.name {
	case "set", "getset":
		return i == 2
	case "setex", "psetex":
		return i == 3
	default:
		return cmd.name == "mset" && i%2 == 0
	}
}

// readsThrough reports whether the command only reads, and loads missing keys if
// the server has ReadThrough set.
func (cmd *command) readsThrough() bool {
	switch cmd.name {
	case "get", "mget", "strlen", "getrange", "substr", "exists", "touch":
		return true
	default:
		return false
	}
}

// maxCommandLen is an upper bound on the length of a Redis command name.
const maxCommandLen = 16

// lookup returns the command with the given name in any case, or nil.
func (h *Handler) lookup(name []byte) *command {
	var buf [maxCommandLen]byte
	return h.commands[string(appendLower(buf[:0], name))]
}

// appendLower appends word to dst in lower case, truncated to maxCommandLen
// bytes. Every command name is shorter than that, so a truncated word cannot
// match a command by accident.
func appendLower(dst, word []byte) []byte {
	for _, b := range word[:min(len(word), maxCommandLen)] {
		if 'A' <= b && b <= 'Z' {
			b += 'a' - 'A'
		}
		dst = append(dst, b)
	}
	return dst
}

// isOption reports whether word equals option, ignoring case.
func isOption(word []byte, option string) bool {
	return len(word) == len(option) && strings.EqualFold(string(word), option)
}

// cmdCommand handles the command named COMMAND, which describes the supported
// commands.
func (c call) cmdCommand(words [][]byte) (resp.Value, error) {
	names := slices.Sorted(maps.Keys(c.commands))
	switch {
	case len(words) == 1:
	case isOption(words[1], "INFO"):
		names = keysOf(words[2:], 1)
	case isOption(words[1], "COUNT"):
		return resp.Int(len(names)), nil
	case isOption(words[1], "LIST"):
		return resp.Strings(names...), nil
	case isOption(words[1], "DOCS"):
		return resp.Map(), nil
	default:
		return fail(unknownSubcommand("COMMAND", words[1]))
	}
	var infos []resp.Value
	for _, name := range names {
		infos = append(infos, describe(c.lookup([]byte(name))))
	}
	return resp.Array(infos...), nil
}

// describe returns the description of a command in the Redis 7 format, or null if
// cmd is nil. The ACL categories, tips, key specifications and subcommands are
// left empty.
func describe(cmd *command) resp.Value {
	if cmd == nil {
		return resp.Value{Kind: resp.KindNullArray}
	}
	var flags []resp.Value
	for flag := range strings.FieldsSeq(cmd.flags) {
		flags = append(flags, resp.Status(flag))
	}
	return resp.Array(resp.String(cmd.name), resp.Int(cmd.arity), resp.Array(flags...),
		resp.Int(cmd.firstKey), resp.Int(cmd.lastKey), resp.Int(cmd.keyStep),
		resp.Array(), resp.Array(), resp.Array(), resp.Array())
}
