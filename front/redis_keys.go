package front

import (
	"math/rand/v2"
	"strconv"
	"strings"
	"time"
)

// redisDel handles the DEL and UNLINK commands.
func (c *conn) redisDel(words [][]byte) error {
	c.counters[deletes].Add(int64(len(words) - 1))
	deleted, err := c.server.remove(c.server.state.ctx, keysOf(words[1:], 1))
	if err != nil {
		return c.writeCacheError(err)
	}
	c.counters[deleteHits].Add(int64(deleted))
	return c.writeInt(int64(deleted))
}

// redisExists handles the EXISTS and TOUCH commands. A key that is listed twice
// is counted twice.
func (c *conn) redisExists(words [][]byte) error {
	names := keysOf(words[1:], 1)
	items, err := c.server.getMany(c.server.state.ctx, names)
	if err != nil {
		return c.writeCacheError(err)
	}
	count := int64(0)
	for _, name := range names {
		if _, ok := items[name]; ok {
			count++
		}
	}
	return c.writeInt(count)
}

// expireFlags holds the NX, XX, GT and LT options of EXPIRE and related
// commands.
type expireFlags struct{ nx, xx, gt, lt bool }

// parse parses the options of an EXPIRE command. It returns an error reply if
// they are invalid, and "" otherwise.
func (f *expireFlags) parse(words [][]byte) (reason string) {
	for _, w := range words {
		switch {
		case isOption(w, "NX"):
			f.nx = true
		case isOption(w, "XX"):
			f.xx = true
		case isOption(w, "GT"):
			f.gt = true
		case isOption(w, "LT"):
			f.lt = true
		default:
			return "ERR Unsupported option " + stripNewlines(string(w))
		}
	}
	switch {
	case f.nx && (f.xx || f.gt || f.lt):
		return "ERR NX and XX, GT or LT options at the same time are not compatible"
	case f.gt && f.lt:
		return "ERR GT and LT options at the same time are not compatible"
	default:
		return ""
	}
}

// allow reports whether the NX, XX, GT and LT options permit giving the item in
// h the new lifetime.
func (f *expireFlags) allow(h *keyState, life lifetime) bool {
	expires := !h.expires.IsZero()
	return !(f.nx && expires || f.xx && !expires ||
		f.gt && (!expires || life.ttl <= h.remainingTTL()) ||
		f.lt && expires && life.ttl >= h.remainingTTL())
}

// redisExpire handles the EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT commands.
func (c *conn) redisExpire(words [][]byte) error {
	name := strings.ToLower(string(words[0]))
	life, reason := parseExpiry(words[2], unitOf(words[0]), strings.HasSuffix(name, "at"), false, name)
	var f expireFlags
	if reason == "" {
		reason = f.parse(words[3:])
	}
	if reason != "" {
		return c.writeError(reason)
	}
	return c.expire(words[1], func(h *keyState) mutation {
		if !f.allow(h, life) {
			return mutation{}
		}
		return mutation{mutSet, h.Item, life}
	})
}

// expire applies the TTL change chosen by f to an existing key. It replies 1 if
// the key was changed, and 0 otherwise.
func (c *conn) expire(key []byte, f func(h *keyState) mutation) error {
	done := false
	_, _, err := c.server.update(c.server.state.ctx, string(key), func(h *keyState) (v mutation) {
		if h.found {
			v = f(h)
		}
		done = v.kind != mutNone
		return v
	})
	switch {
	case err != nil:
		return c.writeCacheError(err)
	case done:
		return c.writeInt(1)
	default:
		return c.writeInt(0)
	}
}

func (c *conn) redisPersist(words [][]byte) error {
	return c.expire(words[1], func(h *keyState) mutation {
		if h.expires.IsZero() {
			return mutation{}
		}
		return mutation{kind: mutSet, item: h.Item}
	})
}

// redisTTL handles the TTL, PTTL, EXPIRETIME and PEXPIRETIME commands.
func (c *conn) redisTTL(words [][]byte) error {
	e, ok, err := c.server.Cache.LookupEntry(c.server.state.ctx, string(words[1]))
	switch {
	case err != nil:
		return c.writeCacheError(err)
	case !ok:
		return c.writeInt(-2)
	case e.Expires.IsZero():
		return c.writeInt(-1)
	}
	ms := e.Expires.UnixMilli() // The store rounds expiry times up, so round down here.
	if len(words[0]) <= len("pttl") {
		ms = max(time.Until(e.Expires).Milliseconds(), 0)
	}
	if unitOf(words[0]) == time.Second {
		ms = (ms + 500) / 1000
	}
	return c.writeInt(ms)
}

func (c *conn) redisType(words [][]byte) error {
	_, ok, err := c.server.Cache.Lookup(c.server.state.ctx, string(words[1]))
	switch {
	case err != nil:
		return c.writeCacheError(err)
	case ok:
		return c.writeSimple("string")
	default:
		return c.writeSimple("none")
	}
}

// scanPageSize is the number of keys that the KEYS command requests per call to
// Cache.Scan.
const scanPageSize = 1000

func (c *conn) redisKeys(words [][]byte) error {
	pattern := string(words[1])
	var found []string
	for cursor := uint64(0); ; {
		keys, next, err := c.server.Cache.Scan(c.server.state.ctx, cursor, scanPageSize)
		if err != nil {
			return c.writeCacheError(err)
		}
		for _, key := range keys {
			if matchGlob(pattern, key) {
				found = append(found, key)
			}
		}
		if cursor = next; next == 0 {
			return c.writeStrings(found)
		}
	}
}

func (c *conn) writeStrings(texts []string) error {
	c.writeArrayLen(len(texts))
	for _, t := range texts {
		c.writeString(t)
	}
	return nil
}

func (c *conn) redisScan(words [][]byte) error {
	cursor, err := strconv.ParseUint(string(words[1]), 10, 64)
	if err != nil {
		return c.writeError("ERR invalid cursor")
	}
	pattern, count, kind := "*", int64(10), "string"
	for i := 2; i < len(words); i += 2 {
		if i+1 == len(words) {
			return c.writeError(textSyntax)
		}
		switch option, value := words[i], words[i+1]; {
		case isOption(option, "MATCH"):
			pattern = string(value)
		case isOption(option, "COUNT"):
			var ok bool
			if count, ok = parseInt(value); !ok {
				return c.writeError(textNotInteger)
			}
			if count < 1 {
				return c.writeError(textSyntax)
			}
		case isOption(option, "TYPE"):
			kind = strings.ToLower(string(value))
		default:
			return c.writeError(textSyntax)
		}
	}
	var keys []string
	next, limit := cursor, int(min(count, 100*scanPageSize))
	// A busy member may return a short page, so scan until there are enough
	// keys.
	for again := true; again; again = next != 0 && len(keys) < limit {
		var page []string
		if page, next, err = c.server.Cache.Scan(c.server.state.ctx, next, limit-len(keys)); err != nil {
			return c.writeCacheError(err)
		}
		keys = append(keys, page...)
	}
	found := keys[:0]
	for _, key := range keys {
		if kind == "string" && matchGlob(pattern, key) {
			found = append(found, key)
		}
	}
	c.writeArrayLen(2)
	c.writeString(strconv.FormatUint(next, 10))
	return c.writeStrings(found)
}

// redisRandomKey handles the RANDOMKEY command. It replies with the first key
// found by scanning from a random cursor.
func (c *conn) redisRandomKey([][]byte) error {
	for cursor, again := rand.Uint64(), true; ; {
		keys, next, err := c.server.Cache.Scan(c.server.state.ctx, cursor, 1)
		switch {
		case err != nil:
			return c.writeCacheError(err)
		case len(keys) > 0:
			return c.writeString(keys[0])
		case next == 0 && !again:
			return c.writeNull()
		case next == 0:
			again = false // wrap around to cursor 0, but only once
		}
		cursor = next
	}
}

func (c *conn) redisDBSize([][]byte) error {
	count, err := c.server.Cache.Len(c.server.state.ctx)
	if err != nil {
		return c.writeCacheError(err)
	}
	return c.writeInt(int64(count))
}

// redisFlush handles the FLUSHDB and FLUSHALL commands.
func (c *conn) redisFlush(words [][]byte) error {
	if len(words) > 2 || len(words) == 2 && !isOption(words[1], "ASYNC") && !isOption(words[1], "SYNC") {
		return c.writeError(textSyntax)
	}
	c.counters[flushes].Add(1)
	if err := c.server.clear(c.server.state.ctx); err != nil {
		return c.writeCacheError(err)
	}
	return c.writeSimple("OK")
}

func (c *conn) redisObject(words [][]byte) error {
	supported := isOption(words[1], "ENCODING") || isOption(words[1], "FREQ") ||
		isOption(words[1], "IDLETIME") || isOption(words[1], "REFCOUNT")
	switch {
	case isOption(words[1], "HELP"):
		return c.writeStrings([]string{"OBJECT ENCODING|FREQ|IDLETIME|REFCOUNT <key>"})
	case !supported:
		return c.unknownSubcommand("OBJECT", words[1])
	case len(words) != 3:
		return c.writeArityError([]byte("object|" + strings.ToLower(string(words[1]))))
	}
	key := string(words[2])
	e, ok, err := c.server.Cache.LookupEntry(c.server.state.ctx, key)
	switch h := newKeyState(e, ok); {
	case err != nil:
		return c.writeCacheError(err)
	case !ok:
		return c.writeNull()
	case isOption(words[1], "ENCODING"):
		return c.writeString(encodingOf(h.Value))
	case isOption(words[1], "IDLETIME"):
		idle, _ := c.server.idleTime(key, &h)
		return c.writeInt(int64(idle / time.Second))
	case isOption(words[1], "REFCOUNT"):
		return c.writeInt(1)
	default:
		return c.writeError("ERR An LFU maxmemory policy is not selected, access frequency not " +
			"tracked. Please note that when switching between policies at runtime LRU and LFU " +
			"data will take some time to adjust.")
	}
}

func (c *conn) unknownSubcommand(name string, word []byte) error {
	sub := stripNewlines(string(word[:min(len(word), 128)]))
	return c.writeError("ERR unknown subcommand '" + sub + "'. Try " + name + " HELP.")
}

// encodingOf returns the name of the internal encoding that Redis would use for
// value.
func encodingOf(value []byte) string {
	const longestEmbedded = 44
	if _, ok := parseInt(value); ok {
		return "int"
	}
	if len(value) <= longestEmbedded {
		return "embstr"
	}
	return "raw"
}
