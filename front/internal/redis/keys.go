package redis

import (
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
	"github.com/peercache/peercache/front/internal/resp"
	"github.com/peercache/peercache/internal/base/glob"
)

// cmdDel handles the DEL and UNLINK commands.
func (c call) cmdDel(words [][]byte) (resp.Value, error) {
	c.Counters[clientconn.Deletes].Add(int64(len(words) - 1))
	deleted, err := c.keys.Remove(c.Manager.Ctx, keysOf(words[1:], 1))
	if err != nil {
		return resp.Null(), err
	}
	c.Counters[clientconn.DeleteHits].Add(int64(deleted))
	return resp.Int(deleted), nil
}

// cmdExists handles the EXISTS and TOUCH commands. A key that is listed twice
// is counted twice.
func (c call) cmdExists(words [][]byte) (resp.Value, error) {
	names := keysOf(words[1:], 1)
	items, err := c.keys.GetMany(c.Manager.Ctx, names)
	if err != nil {
		return resp.Null(), err
	}
	count := int64(0)
	for _, name := range names {
		if _, ok := items[name]; ok {
			count++
		}
	}
	return resp.Int(count), nil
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
			return "ERR Unsupported option " + string(w)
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

// allow reports whether the NX, XX, GT and LT options permit changing an expiry
// time from old, which is zero for no expiry, to next. It compares whole
// milliseconds.
func (f *expireFlags) allow(old, next time.Time) bool {
	if old.IsZero() {
		return !f.xx && !f.gt
	}
	order := next.Truncate(time.Millisecond).Compare(old.Truncate(time.Millisecond))
	return !(f.nx || (f.gt && order <= 0) || (f.lt && order >= 0))
}

// cmdExpire handles the EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT commands.
func (c call) cmdExpire(words [][]byte) (resp.Value, error) {
	name := strings.ToLower(string(words[0]))
	life, reason := parseExpiry(words[2], unitOf(words[0]), strings.HasSuffix(name, "at"), false, name)
	var f expireFlags
	if reason == "" {
		reason = f.parse(words[3:])
	}
	if reason != "" {
		return fail(reason)
	}
	return c.expire(words[1], func(entry *backend.Entry) backend.Mutation {
		// For a time in the past, next is zero and precedes every expiry time.
		next := life.Deadline
		if next.IsZero() && !life.Expired {
			next = c.keys.Now().Add(life.TTL)
		}
		if !f.allow(entry.Expires, next) {
			return backend.Mutation{}
		}
		return backend.ReplaceWith(entry.Item, life)
	})
}

// expire applies the TTL change chosen by f to an existing key. It replies 1 if
// the key was changed, and 0 otherwise.
func (c call) expire(key []byte, f func(entry *backend.Entry) backend.Mutation) (resp.Value, error) {
	done := false
	_, _, err := c.keys.Update(c.Manager.Ctx, string(key), func(entry *backend.Entry) (v backend.Mutation) {
		if entry.Found {
			v = f(entry)
		}
		done = v.Action != backend.Keep
		return v
	})
	return resp.Bool(done), err
}

func (c call) cmdPersist(words [][]byte) (resp.Value, error) {
	return c.expire(words[1], func(entry *backend.Entry) backend.Mutation {
		if entry.Expires.IsZero() {
			return backend.Mutation{}
		}
		return backend.Mutation{Action: backend.Replace, Item: entry.Item}
	})
}

// cmdTTL handles the TTL, PTTL, EXPIRETIME and PEXPIRETIME commands.
func (c call) cmdTTL(words [][]byte) (resp.Value, error) {
	entry, err := c.keys.Lookup(c.Manager.Ctx, string(words[1]))
	switch {
	case !entry.Found:
		return resp.Int(-2), err
	case entry.Expires.IsZero():
		return resp.Int(-1), nil
	}
	ms := entry.Expires.UnixMilli() // The store rounds expiry times up, so round down here.
	if len(words[0]) <= len("pttl") {
		ms = backend.TimeLeft(c.keys.Now(), entry.Expires).Milliseconds()
	}
	if unitOf(words[0]) == time.Second {
		ms = int64((uint64(ms) + 500) / 1000) // The sum can exceed math.MaxInt64.
	}
	return resp.Int(ms), nil
}

func (c call) cmdType(words [][]byte) (resp.Value, error) {
	entry, err := c.keys.Lookup(c.Manager.Ctx, string(words[1]))
	switch {
	case err != nil:
		return resp.Null(), err
	case entry.Found:
		return resp.Status("string"), nil
	default:
		return resp.Status("none"), nil
	}
}

// scanPageSize is the number of keys that the KEYS command requests per call to
// Cache.Scan.
const scanPageSize = 1000

func (c call) cmdKeys(words [][]byte) (resp.Value, error) {
	pattern := string(words[1])
	var found []string
	for cursor := uint64(0); ; {
		keys, next, err := c.db.Cache.Scan(c.Manager.Ctx, cursor, scanPageSize)
		if err != nil {
			return resp.Null(), err
		}
		for _, key := range keys {
			if glob.Match(pattern, key) {
				found = append(found, key)
			}
		}
		cursor = next
		if next == 0 {
			return resp.Strings(found...), nil
		}
	}
}

func (c call) cmdScan(words [][]byte) (resp.Value, error) {
	cursor, err := strconv.ParseUint(string(words[1]), 10, 64)
	if err != nil {
		return fail("ERR invalid cursor")
	}
	pattern := "*"
	count := int64(10)
	kind := "string"
	for i := 2; i < len(words); i += 2 {
		if i+1 == len(words) {
			return fail(textSyntax)
		}
		option := words[i]
		value := words[i+1]
		switch {
		case isOption(option, "MATCH"):
			pattern = string(value)
		case isOption(option, "COUNT"):
			var ok bool
			if count, ok = resp.ParseInt(value); !ok {
				return fail(textNotInteger)
			}
			if count < 1 {
				return fail(textSyntax)
			}
		case isOption(option, "TYPE"):
			kind = strings.ToLower(string(value))
		default:
			return fail(textSyntax)
		}
	}
	var keys []string
	next := cursor
	limit := int(min(count, 100*scanPageSize))
	// A busy member may return a short page, so scan until there are enough
	// keys.
	for again := true; again; again = next != 0 && len(keys) < limit {
		var page []string
		if page, next, err = c.db.Cache.Scan(c.Manager.Ctx, next, limit-len(keys)); err != nil {
			return resp.Null(), err
		}
		keys = append(keys, page...)
	}
	found := keys[:0]
	for _, key := range keys {
		if kind == "string" && glob.Match(pattern, key) {
			found = append(found, key)
		}
	}
	return resp.Array(resp.String(strconv.FormatUint(next, 10)), resp.Strings(found...)), nil
}

// cmdRandomKey handles the RANDOMKEY command. It replies with the first key
// found by scanning from a random cursor.
func (c call) cmdRandomKey([][]byte) (resp.Value, error) {
	for cursor, again := rand.Uint64(), true; ; {
		keys, next, err := c.db.Cache.Scan(c.Manager.Ctx, cursor, 1)
		switch {
		case err != nil:
			return resp.Null(), err
		case len(keys) > 0:
			return resp.String(keys[0]), nil
		case next == 0 && !again:
			return resp.Null(), nil
		case next == 0:
			again = false // wrap around to cursor 0, but only once
		}
		cursor = next
	}
}

func (c call) cmdDBSize([][]byte) (resp.Value, error) {
	count, err := c.db.Cache.Len(c.Manager.Ctx)
	if err != nil {
		return resp.Null(), err
	}
	return resp.Int(count), nil
}

// isFlushMode reports whether args are valid options of a flush command.
func isFlushMode(args [][]byte) bool {
	return len(args) == 0 || (len(args) == 1 && (isOption(args[0], "ASYNC") || isOption(args[0], "SYNC")))
}

// cmdFlush handles the FLUSHDB and FLUSHALL commands.
func (c call) cmdFlush(words [][]byte) (resp.Value, error) {
	if !isFlushMode(words[1:]) {
		return fail(textSyntax)
	}
	c.Counters[clientconn.Flushes].Add(1)
	if isOption(words[0], "FLUSHDB") {
		return okReply(), c.db.Clear(c.Manager.Ctx)
	}
	return okReply(), c.databases.clearAll(c.Manager.Ctx)
}

func (c call) cmdObject(words [][]byte) (resp.Value, error) {
	supported := isOption(words[1], "ENCODING") || isOption(words[1], "FREQ") ||
		isOption(words[1], "IDLETIME") || isOption(words[1], "REFCOUNT")
	switch {
	case isOption(words[1], "HELP"):
		return resp.Strings("OBJECT ENCODING|FREQ|IDLETIME|REFCOUNT <key>"), nil
	case !supported:
		return fail(unknownSubcommand("OBJECT", words[1]))
	case len(words) != 3:
		return fail(arityError("object|" + strings.ToLower(string(words[1]))))
	}
	key := string(words[2])
	entry, err := c.keys.Lookup(c.Manager.Ctx, key)
	switch {
	case err != nil:
		return resp.Null(), err
	case !entry.Found:
		return resp.Null(), nil
	case isOption(words[1], "ENCODING"):
		return resp.String(encodingOf(entry.Value)), nil
	case isOption(words[1], "IDLETIME"):
		idle, _ := c.db.IdleTime(key, &entry)
		return resp.Int(int64(idle / time.Second)), nil
	case isOption(words[1], "REFCOUNT"):
		return resp.Int(1), nil
	default:
		return fail("ERR An LFU maxmemory policy is not selected, access frequency not " +
			"tracked. Please note that when switching between policies at runtime LRU and LFU " +
			"data will take some time to adjust.")
	}
}

// encodingOf returns the name of the internal encoding that Redis would use for
// value.
func encodingOf(value []byte) string {
	const longestEmbedded = 44
	if _, ok := resp.ParseInt(value); ok {
		return "int"
	}
	if len(value) <= longestEmbedded {
		return "embstr"
	}
	return "raw"
}
