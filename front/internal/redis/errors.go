package redis

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
	"github.com/peercache/peercache/front/internal/resp"
)

// Error replies that are shared by several commands.
const (
	textSyntax     = "ERR syntax error"
	textNotInteger = "ERR value is not an integer or out of range"
)

// A replyError is an error in a request, such as a syntax error. Its text is
// the error reply. As in Redis, it does not affect the other commands of a
// transaction, and a script can catch it.
type replyError string

func (e replyError) Error() string { return string(e) }

// An abortError stops a request that Redis would have executed. Its text is the
// error reply. Unlike a replyError, it discards the changes that the enclosing
// script or transaction has made to the key.
type abortError string

func (e abortError) Error() string { return string(e) }

// fail returns the results of a command that fails with the given error reply.
func fail(text string) (resp.Value, error) { return resp.Null(), replyError(text) }

func okReply() resp.Value { return resp.Status("OK") }

// inlineError converts a replyError to a resp.KindError value and a nil error.
// It returns other results unchanged.
func inlineError(v resp.Value, err error) (resp.Value, error) {
	if text, ok := errors.AsType[replyError](err); ok {
		return resp.Error(string(text)), nil
	}
	return v, err
}

// replyFor returns the reply for the results of a command.
//
// A request that Redis would have executed must not fail with a code that starts
// with ERR, because phpredis turns such a reply into a false result. A rate
// limiter would then silently stop limiting.
func replyFor(v resp.Value, err error) resp.Value {
	if text, ok := errors.AsType[abortError](err); ok {
		return resp.Error(string(text))
	}
	switch v, err = inlineError(v, err); {
	case err == nil:
		return v
	case errors.Is(err, backend.ErrContended):
		return resp.Error("TRYAGAIN " + err.Error())
	case errors.Is(err, peercache.ErrTooLarge):
		return resp.Error("TOOLARGE " + backend.OneLine(err) + " (see Config.MaxValueBytes and Config.MaxBytes)")
	case errors.Is(err, peercache.ErrFull), errors.Is(err, clientconn.ErrNoBufferSpace):
		return resp.Error("OOM " + backend.OneLine(err))
	case errors.Is(err, peercache.ErrUnavailable), errors.Is(err, context.DeadlineExceeded):
		return resp.Error("UNAVAILABLE " + backend.OneLine(err))
	default:
		return resp.Error("FAILED " + backend.OneLine(err))
	}
}

func arityError(name string) string {
	return "ERR wrong number of arguments for '" + name + "' command"
}

func unknownSubcommand(name string, word []byte) string {
	return fmt.Sprintf("ERR unknown subcommand '%.128s'. Try %s HELP.", word, name)
}

// unknownCommand returns Redis's error reply for an unknown command, which
// quotes the name and about 128 bytes of the arguments. For a data command that
// Redis would have executed, it omits the arguments, which include keys.
func unknownCommand(code string, words [][]byte) string {
	const limit = 128
	clip := func(b []byte, limit int) string { return string(b[:min(len(b), max(limit, 0))]) }
	text := code + " unknown command '" + clip(words[0], limit) + "'"
	if code != "ERR" {
		return text
	}
	var args strings.Builder
	for _, w := range words[1:] {
		if args.Len() >= limit {
			break
		}
		fmt.Fprintf(&args, "'%s' ", clip(w, limit-args.Len()))
	}
	return text + ", with args beginning with: " + args.String()
}

// The data commands of Redis 7.0 that the server does not support.
const (
	otherStringCommands = `bitcount bitfield bitfield_ro bitop bitpos getbit setbit lcs
		pfadd pfcount pfmerge copy dump migrate move rename renamenx restore swapdb`

	collectionCommands = `hdel hexists hget hgetall hincrby hincrbyfloat hkeys hlen hmget hmset
		hrandfield hscan hset hsetnx hstrlen hvals
		blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx
		lrange lrem lset ltrim rpop rpoplpush rpush rpushx sort sort_ro
		sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember
		smove spop srandmember srem sscan sunion sunionstore
		bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard
		zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex
		zrangebyscore zrangestore zrank zrem zremrangebylex zremrangebyrank zremrangebyscore
		zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore
		geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro
		geosearch geosearchstore
		xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup
		xrevrange xsetid xtrim`
)

// classifyUnknown returns the error code and the log message for an unknown command.
// The message names the missing feature and the client settings that avoid it.
//
// Commands that read or write data do not get the code ERR, because phpredis turns
// such a reply into a false result, which frameworks ignore. It raises an exception
// for codes that it does not know.
func classifyUnknown(name []byte) (code, warning string) {
	isAny := func(names string) bool {
		return slices.ContainsFunc(strings.Fields(names), func(n string) bool { return isOption(name, n) })
	}
	switch {
	case isAny("publish subscribe psubscribe spublish ssubscribe pubsub"):
		return "UNSUPPORTED", "Redis pub/sub is not supported; " +
			"point the client's broadcast or notification settings at Redis"
	case isAny("cluster sentinel readonly"):
		return "ERR", "Redis Cluster and Sentinel are not supported; configure the client for a single server " +
			"(rueidis: ForceSingleClient)"
	case isAny("fcall fcall_ro function"):
		return "UNSUPPORTED", "Redis functions are not supported; use EVAL"
	case isAny(otherStringCommands):
		return "UNSUPPORTED", "Redis bitmaps, HyperLogLog, and renaming or copying keys are not supported"
	case isAny(collectionCommands):
		return "UNSUPPORTED", "Redis hashes, lists, sets and streams are not supported; " +
			"turn off the client's cache tags, use a fixed-window rate limiter, and keep queues on Redis"
	default:
		return "ERR", "client sent an unsupported Redis command; see docs/FRONTS.md for the supported commands"
	}
}
