package front

import (
	"bytes"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/peercache/peercache"
)

// Error replies that are shared by several Redis commands.
const (
	textSyntax     = "ERR syntax error"
	textNotInteger = "ERR value is not an integer or out of range"
	textTooLarge   = "ERR string exceeds maximum allowed size (proto-max-bulk-len)"
)

// A command describes a Redis command. Its run function receives the words of
// the request, starting with the command name.
type command struct {
	// arity is the number of words in the request, including the command name.
	// A negative arity -n means at least n words.
	arity                      int
	flags                      string
	firstKey, lastKey, keyStep int // positions of the key arguments
	run                        func(c *conn, words [][]byte) error
}

// commands lists the supported Redis commands, except for COMMAND itself. The
// flags and key positions are reported by COMMAND.
var commands = map[string]*command{
	"get":         {2, "readonly fast", 1, 1, 1, (*conn).redisGet},
	"set":         {-3, "write denyoom", 1, 1, 1, (*conn).redisSet},
	"setnx":       {3, "write denyoom fast", 1, 1, 1, (*conn).redisSetNX},
	"setex":       {4, "write denyoom", 1, 1, 1, (*conn).redisSetEX},
	"psetex":      {4, "write denyoom", 1, 1, 1, (*conn).redisSetEX},
	"getset":      {3, "write denyoom fast", 1, 1, 1, (*conn).redisGetSet},
	"getdel":      {2, "write fast", 1, 1, 1, (*conn).redisGetDel},
	"getex":       {-2, "write fast", 1, 1, 1, (*conn).redisGetEX},
	"mget":        {-2, "readonly fast", 1, -1, 1, (*conn).redisMGet},
	"mset":        {-3, "write denyoom", 1, -1, 2, (*conn).redisMSet},
	"msetnx":      {-3, "write denyoom", 1, -1, 2, (*conn).redisMSetNX},
	"append":      {3, "write denyoom fast", 1, 1, 1, (*conn).redisAppend},
	"strlen":      {2, "readonly fast", 1, 1, 1, (*conn).redisStrLen},
	"incr":        {2, "write denyoom fast", 1, 1, 1, (*conn).redisIncr},
	"decr":        {2, "write denyoom fast", 1, 1, 1, (*conn).redisIncr},
	"incrby":      {3, "write denyoom fast", 1, 1, 1, (*conn).redisIncr},
	"decrby":      {3, "write denyoom fast", 1, 1, 1, (*conn).redisIncr},
	"incrbyfloat": {3, "write denyoom fast", 1, 1, 1, (*conn).redisIncrByFloat},
	"getrange":    {4, "readonly", 1, 1, 1, (*conn).redisGetRange},
	"substr":      {4, "readonly", 1, 1, 1, (*conn).redisGetRange},
	"setrange":    {4, "write denyoom", 1, 1, 1, (*conn).redisSetRange},

	"del":         {-2, "write", 1, -1, 1, (*conn).redisDel},
	"unlink":      {-2, "write fast", 1, -1, 1, (*conn).redisDel},
	"exists":      {-2, "readonly fast", 1, -1, 1, (*conn).redisExists},
	"touch":       {-2, "readonly fast", 1, -1, 1, (*conn).redisExists},
	"expire":      {-3, "write fast", 1, 1, 1, (*conn).redisExpire},
	"pexpire":     {-3, "write fast", 1, 1, 1, (*conn).redisExpire},
	"expireat":    {-3, "write fast", 1, 1, 1, (*conn).redisExpire},
	"pexpireat":   {-3, "write fast", 1, 1, 1, (*conn).redisExpire},
	"ttl":         {2, "readonly fast", 1, 1, 1, (*conn).redisTTL},
	"pttl":        {2, "readonly fast", 1, 1, 1, (*conn).redisTTL},
	"expiretime":  {2, "readonly fast", 1, 1, 1, (*conn).redisTTL},
	"pexpiretime": {2, "readonly fast", 1, 1, 1, (*conn).redisTTL},
	"persist":     {2, "write fast", 1, 1, 1, (*conn).redisPersist},
	"type":        {2, "readonly fast", 1, 1, 1, (*conn).redisType},
	"keys":        {2, "readonly", 0, 0, 0, (*conn).redisKeys},
	"scan":        {-2, "readonly", 0, 0, 0, (*conn).redisScan},
	"randomkey":   {1, "readonly", 0, 0, 0, (*conn).redisRandomKey},
	"dbsize":      {1, "readonly fast", 0, 0, 0, (*conn).redisDBSize},
	"flushdb":     {-1, "write", 0, 0, 0, (*conn).redisFlush},
	"flushall":    {-1, "write", 0, 0, 0, (*conn).redisFlush},
	"object":      {-2, "readonly", 2, 2, 1, (*conn).redisObject},

	"ping":   {-1, "fast", 0, 0, 0, (*conn).redisPing},
	"echo":   {2, "fast", 0, 0, 0, (*conn).redisEcho},
	"hello":  {-1, "noscript loading stale fast no_auth", 0, 0, 0, (*conn).redisHello},
	"auth":   {-2, "noscript loading stale fast no_auth", 0, 0, 0, (*conn).redisAuth},
	"select": {2, "loading stale fast", 0, 0, 0, (*conn).redisSelect},
	"client": {-2, "noscript loading stale", 0, 0, 0, (*conn).redisClient},
	"info":   {-1, "loading stale", 0, 0, 0, (*conn).redisInfo},
	"time":   {1, "loading stale fast", 0, 0, 0, (*conn).redisTime},
	"reset":  {1, "noscript loading stale fast no_auth", 0, 0, 0, (*conn).redisReset},
	"quit":   {-1, "noscript loading stale fast no_auth", 0, 0, 0, (*conn).redisQuit},
}

// maxCommandLen is an upper bound on the length of a Redis command name.
const maxCommandLen = 16

// runRedis checks authentication and arity for a Redis request and calls its
// handler.
func (c *conn) runRedis(words [][]byte) error {
	var buf [maxCommandLen]byte
	name := appendLower(buf[:0], words[0])
	cmd := commands[string(name)]
	isCommand := string(name) == "command"
	if c.authenticated && c.queueRedisSet(name, words) {
		return nil
	}
	c.runQueuedSets()
	switch {
	case string(name) == "post" || string(name) == "host:":
		c.server.warnOnce(warnCrossProtocol,
			"HTTP request on a Redis connection; closing it as a possible cross-protocol attack", c)
		return errQuit
	case !c.authenticated && (cmd == nil || !strings.HasSuffix(cmd.flags, "no_auth")):
		return c.writeError("NOAUTH Authentication required.")
	case isCommand:
		return c.redisCommand(words)
	case cmd == nil:
		return c.writeError(unknownCommand(words))
	case cmd.arity > 0 && len(words) != cmd.arity || len(words) < -cmd.arity:
		return c.writeArityError(name)
	case string(name) == "get" && c.from < c.to:
		return c.redisGetPipelined(words)
	default:
		return cmd.run(c, words)
	}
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

func (c *conn) writeArityError(name []byte) error {
	return c.writeError("ERR wrong number of arguments for '" + string(name) + "' command")
}

// unknownCommand returns Redis's error reply for an unknown command, which
// quotes the name and about 128 bytes of the arguments.
func unknownCommand(words [][]byte) string {
	const limit = 128
	clip := func(b []byte, limit int) string { return stripNewlines(string(b[:min(len(b), max(limit, 0))])) }
	var args strings.Builder
	for _, w := range words[1:] {
		if args.Len() >= limit {
			break
		}
		fmt.Fprintf(&args, "'%s' ", clip(w, limit-args.Len()))
	}
	return "ERR unknown command '" + clip(words[0], limit) + "', with args beginning with: " + args.String()
}

// stripNewlines replaces each CR and LF in s with a space.
func stripNewlines(s string) string { return strings.NewReplacer("\r", " ", "\n", " ").Replace(s) }

// writeCacheError writes a cache error as a Redis error reply.
func (c *conn) writeCacheError(err error) error {
	if errors.Is(err, peercache.ErrTooLarge) {
		return c.writeError(textTooLarge)
	}
	return c.writeError("ERR " + oneLine(err))
}

// isOption reports whether word equals option, ignoring case.
func isOption(word []byte, option string) bool {
	return len(word) == len(option) && strings.EqualFold(string(word), option)
}

// redisCommand handles the Redis command named COMMAND, which describes the
// supported commands.
func (c *conn) redisCommand(words [][]byte) error {
	switch {
	case len(words) == 1:
		c.writeArrayLen(len(commands) + 1)
		for name := range commands {
			c.writeCommandInfo(name)
		}
		return c.writeCommandInfo("command")
	case isOption(words[1], "COUNT"):
		return c.writeInt(int64(len(commands) + 1))
	case isOption(words[1], "LIST"):
		c.writeArrayLen(len(commands) + 1)
		for name := range commands {
			c.writeString(name)
		}
		return c.writeString("command")
	case isOption(words[1], "INFO"):
		c.writeArrayLen(len(words) - 2)
		for _, w := range words[2:] {
			c.writeCommandInfo(string(bytes.ToLower(w)))
		}
		return nil
	case isOption(words[1], "DOCS"):
		return c.writeMapLen(0)
	default:
		return c.writeError("ERR unknown subcommand '" + stripNewlines(string(words[1])) + "'. Try COMMAND HELP.")
	}
}

// writeCommandInfo writes the description of a command in the Redis 7 format,
// or null if the command is unknown. The ACL categories, tips, key
// specifications and subcommands are left empty.
func (c *conn) writeCommandInfo(name string) error {
	cmd := commands[name]
	if name == "command" {
		cmd = &command{arity: -1, flags: "loading stale"}
	}
	if cmd == nil {
		if c.resp3 {
			return c.writeNull()
		}
		c.out = append(c.out, "*-1\r\n"...)
		return nil
	}
	c.writeArrayLen(10)
	c.writeString(name)
	c.writeInt(int64(cmd.arity))
	flags := strings.Fields(cmd.flags)
	c.writeArrayLen(len(flags))
	for _, f := range flags {
		c.writeSimple(f)
	}
	c.writeInt(int64(cmd.firstKey))
	c.writeInt(int64(cmd.lastKey))
	c.writeInt(int64(cmd.keyStep))
	for range 4 {
		c.writeArrayLen(0)
	}
	return nil
}

// formatInt returns the decimal representation of n.
func formatInt(n int64) []byte { return strconv.AppendInt(nil, n, 10) }
