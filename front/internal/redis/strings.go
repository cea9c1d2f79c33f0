package redis

import (
	"bytes"
	"errors"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
	"github.com/peercache/peercache/front/internal/resp"
)

func (c call) cmdGet(words [][]byte) (resp.Value, error) {
	c.Counters[clientconn.Gets].Add(1)
	it, ok, err := c.keys.Get(c.Manager.Ctx, string(words[1]))
	return c.itemReply(&it, ok, err)
}

// itemReply converts the result of a read to a reply: the item's value, or null
// for a miss.
func (c *conn) itemReply(it *backend.Item, found bool, err error) (resp.Value, error) {
	if err != nil || !found {
		return resp.Null(), err
	}
	c.Counters[clientconn.GetHits].Add(1)
	return resp.Bulk(it.Value), nil
}

// setFlags holds the options of a SET or GETEX command.
type setFlags struct {
	nx, xx, get, keepTTL bool
	ttlOption            []byte // name of the option that determines the TTL, or nil
	life                 backend.Lifetime
}

// parse parses the options of the named command, which is "set" or "getex". It
// returns an error reply if they are invalid, and "" otherwise. As in Redis, an
// option may be repeated, and only its last argument counts.
func (f *setFlags) parse(words [][]byte, name string) (reason string) {
	isSet := name == "set"
	var expiry []byte
	for i := 0; i < len(words); i++ {
		switch w := words[i]; {
		case isSet && isOption(w, "NX") && !f.xx:
			f.nx = true
		case isSet && isOption(w, "XX") && !f.nx:
			f.xx = true
		case isSet && isOption(w, "GET"):
			f.get = true
		case f.ttlOption != nil && !bytes.EqualFold(w, f.ttlOption):
			return textSyntax
		case isSet && isOption(w, "KEEPTTL"), !isSet && isOption(w, "PERSIST"):
			f.ttlOption = w
			f.keepTTL = isSet
		case i+1 < len(words) &&
			(isOption(w, "EX") || isOption(w, "PX") || isOption(w, "EXAT") || isOption(w, "PXAT")):
			i++
			f.ttlOption = w
			expiry = words[i]
		default:
			return textSyntax
		}
	}
	if expiry != nil {
		f.life, reason = parseExpiry(expiry, unitOf(f.ttlOption), len(f.ttlOption) > 2, true, name)
	}
	return reason
}

// isBlind reports whether the write does not depend on the key's current state.
func (f *setFlags) isBlind() bool { return !f.nx && !f.xx && !f.get && !f.keepTTL }

func badExpiry(name string) string { return "ERR invalid expire time in '" + name + "' command" }

// parseExpiry parses an expiry time in the given unit. The time is a Unix
// timestamp if the date argument is true, and a TTL otherwise. A value of zero
// or less normally means that the key has already expired, but is an error if
// the positive argument is true. On failure, the second result is the error
// reply for the named command.
func parseExpiry(
	word []byte, unit time.Duration, date, positive bool, name string,
) (life backend.Lifetime, reason string) {
	n, ok := resp.ParseInt(word)
	if !ok {
		return life, textNotInteger
	}
	msPerUnit := int64(unit / time.Millisecond)
	now := time.Now().UnixMilli()
	overflowsMillis := n > math.MaxInt64/msPerUnit || n < math.MinInt64/msPerUnit
	overflowsDeadline := !date && n*msPerUnit > math.MaxInt64-now
	if overflowsMillis || overflowsDeadline || (positive && n <= 0) {
		return life, badExpiry(name)
	}
	n *= msPerUnit
	if n > 0 && date {
		life.Deadline = time.UnixMilli(n)
		n -= now
	}
	if n <= 0 {
		return backend.Lifetime{Expired: true}, ""
	}
	life.TTL = time.Duration(min(n, int64(backend.MaxTTL/time.Millisecond))) * time.Millisecond
	return life, ""
}

// unitOf returns the time unit of a command or option. Names that start with P,
// such as PX and PEXPIRE, use milliseconds. All other names use seconds.
func unitOf(name []byte) time.Duration {
	if name[0]|' ' == 'p' {
		return time.Millisecond
	}
	return time.Second
}

// parseSet returns the value and the options of a SET, SETEX, PSETEX, SETNX or
// GETSET command, or an error reply.
func parseSet(name string, words [][]byte) (value []byte, f setFlags, reason string) {
	if name == "setex" || name == "psetex" {
		f.life, reason = parseExpiry(words[2], unitOf(words[0]), false, true, name)
		return words[3], f, reason
	}
	f.nx = name == "setnx"
	f.get = name == "getset"
	reason = f.parse(words[3:], "set")
	return words[2], f, reason
}

// isTooLarge reports whether a value from a request exceeds the size limit. See
// resp.Conn.ReadRequest for the meaning of nil.
func (c *conn) isTooLarge(value []byte) bool {
	return value == nil || len(value) > c.Manager.MaxValueBytes
}

// cmdSet handles the SET, SETEX, PSETEX, SETNX and GETSET commands.
func (c call) cmdSet(words [][]byte) (resp.Value, error) {
	name := strings.ToLower(string(words[0]))
	value, f, reason := parseSet(name, words)
	if reason != "" {
		return fail(reason)
	}
	c.Counters[clientconn.Sets].Add(1)
	old, written, err := c.set(string(words[1]), backend.Item{Value: value}, f)
	switch {
	case f.get:
		return c.itemReply(&old.Item, old.Found, err)
	case name == "setnx":
		return resp.Bool(written), err
	case written:
		return okReply(), err
	default:
		return resp.Null(), err
	}
}

// set writes an item if the options permit it. The old entry is valid only if
// f.get is set.
func (c call) set(key string, it backend.Item, f setFlags) (old backend.Entry, written bool, err error) {
	ctx := c.Manager.Ctx
	switch {
	case c.isTooLarge(it.Value):
		err = c.errTooLarge
	case f.isBlind():
		return old, true, c.keys.Set(ctx, key, it, f.life)
	case f.nx && !f.get && !f.life.Expired:
		written, err = c.keys.Add(ctx, map[string]backend.Item{key: it}, f.life)
	default:
		old, _, err = c.keys.Update(ctx, key, func(entry *backend.Entry) backend.Mutation {
			written = !((f.nx && entry.Found) || (f.xx && !entry.Found))
			switch {
			case !written:
				return backend.Mutation{}
			case f.keepTTL && entry.Found:
				return backend.Mutation{Action: backend.ReplaceKeepTTL, Item: it}
			default:
				return backend.ReplaceWith(it, f.life)
			}
		})
	}
	if d, ok := c.keys.(*draft); ok && !f.nx && !f.xx {
		d.overwritten = true
	}
	if !f.nx && !f.xx && (err == c.errTooLarge || errors.Is(err, peercache.ErrTooLarge)) {
		err = c.keys.RejectTooLarge(ctx, key, err)
	}
	return old, written, err
}

func (c call) cmdGetDel(words [][]byte) (resp.Value, error) {
	c.Counters[clientconn.Gets].Add(1)
	entry, _, err := c.keys.Update(c.Manager.Ctx, string(words[1]), func(*backend.Entry) backend.Mutation {
		return backend.Mutation{Action: backend.Delete}
	})
	return c.itemReply(&entry.Item, entry.Found, err)
}

func (c call) cmdGetEX(words [][]byte) (resp.Value, error) {
	var f setFlags
	if reason := f.parse(words[2:], "getex"); reason != "" {
		// Redis checks that the key exists before it validates the expiry time.
		if reason != textSyntax {
			if _, ok, err := c.keys.Get(c.Manager.Ctx, string(words[1])); err == nil && !ok {
				return resp.Null(), nil
			}
		}
		return fail(reason)
	}
	if f.ttlOption == nil {
		return c.cmdGet(words)
	}
	c.Counters[clientconn.Gets].Add(1)
	entry, _, err := c.keys.Update(c.Manager.Ctx, string(words[1]), func(entry *backend.Entry) backend.Mutation {
		if !entry.Found || (entry.Expires.IsZero() && isOption(f.ttlOption, "PERSIST")) {
			return backend.Mutation{}
		}
		return backend.ReplaceWith(entry.Item, f.life)
	})
	return c.itemReply(&entry.Item, entry.Found, err)
}

// keysOf returns words[0], words[step], words[2*step] and so on, as strings.
func keysOf(words [][]byte, step int) []string {
	names := make([]string, 0, len(words)/step)
	for i := 0; i < len(words); i += step {
		names = append(names, string(words[i]))
	}
	return names
}

func (c call) cmdMGet(words [][]byte) (resp.Value, error) {
	keys := keysOf(words[1:], 1)
	c.Counters[clientconn.Gets].Add(int64(len(keys)))
	items, err := c.keys.GetMany(c.Manager.Ctx, keys)
	values := make([]resp.Value, len(keys))
	for i, key := range keys {
		it, found := items[key]
		values[i], _ = c.itemReply(&it, found, nil)
	}
	return resp.Array(values...), err
}

// itemsOf converts alternating keys and values to a map. If a key is listed twice,
// its last value wins.
func itemsOf(words [][]byte) map[string]backend.Item {
	items := make(map[string]backend.Item, len(words)/2)
	for i := 0; i < len(words); i += 2 {
		items[string(words[i])] = backend.Item{Value: words[i+1]}
	}
	return items
}

// cmdMSet handles the MSET command. If a key fails, the other keys are still
// written.
func (c call) cmdMSet(words [][]byte) (_ resp.Value, err error) {
	if lacksValue(words) {
		return fail(arityError("mset"))
	}
	items := itemsOf(words[1:])
	c.Counters[clientconn.Sets].Add(int64(len(items)))
	for key, it := range items {
		if c.isTooLarge(it.Value) {
			delete(items, key)
			err = c.keys.RejectTooLarge(c.Manager.Ctx, key, c.errTooLarge)
		}
	}
	for _, keyErr := range c.keys.SetMany(c.Manager.Ctx, items, 0) {
		err = keyErr
	}
	return okReply(), err
}

// cmdMSetNX handles the MSETNX command, which sets several keys only if none of
// them exists. Unlike in Redis, the command is not atomic; see backend.DB.Add.
func (c call) cmdMSetNX(words [][]byte) (resp.Value, error) {
	if lacksValue(words) {
		return fail(arityError("msetnx"))
	}
	items := itemsOf(words[1:])
	c.Counters[clientconn.Sets].Add(int64(len(items)))
	for _, it := range items {
		if c.isTooLarge(it.Value) {
			return resp.Null(), c.errTooLarge
		}
	}
	added, err := c.keys.Add(c.Manager.Ctx, items, backend.Lifetime{})
	return resp.Bool(added), err
}

// editValue atomically replaces the value of key and keeps its TTL. It calls f
// with the current value, or with nil if the key does not exist. f returns the
// new value, or nil to leave the key unchanged. To reject the command, f
// returns an error reply as its second result.
func (c call) editValue(key []byte, f func(old []byte) (value []byte, reason string)) error {
	reason := ""
	c.Counters[clientconn.Sets].Add(1)
	_, _, err := c.keys.Update(c.Manager.Ctx, string(key), func(entry *backend.Entry) backend.Mutation {
		var value []byte
		value, reason = f(entry.Value)
		switch {
		case reason != "" || value == nil:
			return backend.Mutation{}
		case len(value) > c.Manager.MaxValueBytes:
			reason = string(c.errTooLarge)
			return backend.Mutation{}
		case entry.Found:
			return backend.Mutation{Action: backend.ReplaceKeepTTL, Item: entry.WithValue(value)}
		default:
			return backend.ReplaceWith(backend.Item{Value: value}, backend.Lifetime{})
		}
	})
	if err == nil && reason != "" {
		return replyError(reason)
	}
	return err
}

func (c call) cmdAppend(words [][]byte) (resp.Value, error) {
	size := 0
	err := c.editValue(words[1], func(old []byte) ([]byte, string) {
		value := append(append(make([]byte, 0, len(old)+len(words[2])), old...), words[2]...)
		size = len(value)
		return value, ""
	})
	return resp.Int(size), err
}

func (c call) cmdStrLen(words [][]byte) (resp.Value, error) {
	it, _, err := c.keys.Get(c.Manager.Ctx, string(words[1]))
	if err != nil {
		return resp.Null(), err
	}
	return resp.Int(int64(len(it.Value))), nil
}

// cmdIncr handles the INCR, DECR, INCRBY and DECRBY commands.
func (c call) cmdIncr(words [][]byte) (resp.Value, error) {
	delta := int64(1)
	if len(words) == 3 {
		var ok bool
		if delta, ok = resp.ParseInt(words[2]); !ok {
			return fail(textNotInteger)
		}
	}
	if down := words[0][0]|' ' == 'd'; down {
		if delta == math.MinInt64 {
			return fail("ERR decrement would overflow")
		}
		delta = -delta
	}
	var n int64
	err := c.editValue(words[1], func(old []byte) ([]byte, string) {
		n = 0
		if old != nil {
			var ok bool
			if n, ok = resp.ParseInt(old); !ok {
				return nil, textNotInteger
			}
		}
		if (delta > 0 && n > math.MaxInt64-delta) || (delta < 0 && n < math.MinInt64-delta) {
			return nil, "ERR increment or decrement would overflow"
		}
		n += delta
		return strconv.AppendInt(nil, n, 10), ""
	})
	return resp.Int(n), err
}

// floatBits is the mantissa size of the x86 long double type, which Redis uses
// for INCRBYFLOAT.
const floatBits = 64

func parseFloat(b []byte) (*big.Float, bool) {
	if len(b) == 0 || len(b) > 256 {
		return nil, false
	}
	f, _, err := big.ParseFloat(string(b), 0, floatBits, big.ToNearestEven)
	if f != nil && err == nil && !f.IsInf() && f.MantExp(nil) > 1<<14 {
		return nil, false
	}
	return f, err == nil
}

func (c call) cmdIncrByFloat(words [][]byte) (resp.Value, error) {
	const notFloat = "ERR value is not a valid float"
	delta, ok := parseFloat(words[2])
	if !ok {
		return fail(notFloat)
	}
	var text []byte
	err := c.editValue(words[1], func(old []byte) ([]byte, string) {
		sum := new(big.Float).SetPrec(floatBits)
		if old != nil {
			var ok bool
			if sum, ok = parseFloat(old); !ok {
				return nil, notFloat
			}
		}
		if delta.IsInf() || sum.IsInf() {
			return nil, "ERR increment would produce NaN or Infinity"
		}
		number := sum.Add(sum, delta).Text('f', 17)
		number = strings.TrimSuffix(strings.TrimRight(number, "0"), ".")
		if number == "-0" {
			number = "0"
		}
		text = []byte(number)
		return text, ""
	})
	return resp.Bulk(text), err
}

func (c call) cmdGetRange(words [][]byte) (resp.Value, error) {
	from, ok := resp.ParseInt(words[2])
	to, toOK := resp.ParseInt(words[3])
	if !ok || !toOK {
		return fail(textNotInteger)
	}
	it, _, err := c.keys.Get(c.Manager.Ctx, string(words[1]))
	if err != nil {
		return resp.Null(), err
	}
	size := int64(len(it.Value))
	if from < 0 && to < 0 && from > to {
		return resp.Bulk(nil), nil
	}
	if from < 0 {
		from = max(size+from, 0)
	}
	if to < 0 {
		to = max(size+to, 0)
	}
	to = min(to, size-1)
	if from > to {
		return resp.Bulk(nil), nil
	}
	// Copy the range, so that an unread reply does not hold the whole value.
	return resp.Bulk(bytes.Clone(it.Value[from : to+1])), nil
}

func (c call) cmdSetRange(words [][]byte) (resp.Value, error) {
	at, ok := resp.ParseInt(words[2])
	switch {
	case !ok:
		return fail(textNotInteger)
	case at < 0:
		return fail("ERR offset is out of range")
	case len(words[3]) > 0 && at > int64(resp.MaxBulkLen-len(words[3])):
		return fail("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
	case len(words[3]) > 0 && at > int64(c.Manager.MaxValueBytes-len(words[3])):
		return resp.Null(), c.errTooLarge
	}
	size := 0
	err := c.editValue(words[1], func(old []byte) ([]byte, string) {
		size = len(old)
		if len(words[3]) == 0 {
			return nil, ""
		}
		size = max(size, int(at)+len(words[3]))
		value := make([]byte, size)
		copy(value, old)
		copy(value[at:], words[3])
		return value, ""
	})
	return resp.Int(size), err
}
