package front

import (
	"errors"
	"math"
	"math/big"
	"strings"
	"time"

	"github.com/peercache/peercache"
)

func (c *conn) redisGet(words [][]byte) error {
	c.counters[gets].Add(1)
	it, ok, err := c.server.get(c.server.state.ctx, string(words[1]))
	return c.replyItem(&it, ok, err)
}

// replyItem writes the result of a read as a Redis reply: an error, null for a
// miss, or the item's value.
func (c *conn) replyItem(it *Item, ok bool, err error) error {
	switch {
	case err != nil:
		return c.writeCacheError(err)
	case !ok:
		return c.writeNull()
	default:
		c.counters[getHits].Add(1)
		return c.writeBulk(it.Value)
	}
}

// setFlags holds the options of a SET or GETEX command.
type setFlags struct {
	nx, xx, get, keepTTL, persist, expires bool
	life                                   lifetime
}

// parse parses the options of the named command, which is "set" or "getex". It
// returns an error reply if they are invalid, and "" otherwise.
func (f *setFlags) parse(words [][]byte, name string) (reason string) {
	isSet := name == "set"
	for i := 0; i < len(words); i++ {
		w := words[i]
		hasTTLOption := f.keepTTL || f.persist || f.expires
		switch {
		case isSet && isOption(w, "NX") && !f.xx:
			f.nx = true
		case isSet && isOption(w, "XX") && !f.nx:
			f.xx = true
		case isSet && isOption(w, "GET"):
			f.get = true
		case isSet && isOption(w, "KEEPTTL") && !hasTTLOption:
			f.keepTTL = true
		case !isSet && isOption(w, "PERSIST") && !hasTTLOption:
			f.persist = true
		case !hasTTLOption && i+1 < len(words) &&
			(isOption(w, "EX") || isOption(w, "PX") || isOption(w, "EXAT") || isOption(w, "PXAT")):
			f.expires = true
			i++
			if f.life, reason = parseExpiry(words[i], unitOf(w), len(w) > 2, true, name); reason != "" {
				return reason
			}
		default:
			return textSyntax
		}
	}
	return ""
}

func badExpiry(name string) string { return "ERR invalid expire time in '" + name + "' command" }

// maxTTL is the upper limit to which TTLs from Redis and HTTP clients are
// clamped.
const maxTTL = 200 * 365 * 24 * time.Hour

// parseExpiry parses an expiry time in the given unit. The time is a Unix
// timestamp if the date argument is true, and a TTL otherwise. A value of zero
// or less normally means that the key has already expired, but is an error if
// the positive argument is true. On failure, the second result is the error
// reply for the named command.
func parseExpiry(word []byte, unit time.Duration, date, positive bool, name string) (life lifetime, reason string) {
	n, ok := parseInt(word)
	if !ok {
		return life, textNotInteger
	}
	msPerUnit, now := int64(unit/time.Millisecond), time.Now().UnixMilli()
	if n > math.MaxInt64/msPerUnit || n < math.MinInt64/msPerUnit ||
		positive && n <= 0 ||
		!date && n*msPerUnit > math.MaxInt64-now {
		return life, badExpiry(name)
	}
	if n *= msPerUnit; n > 0 && date {
		if n > now && n-now < int64(maxTTL/time.Millisecond) {
			life.deadline = time.UnixMilli(n)
		}
		n -= now
	}
	if n <= 0 {
		return lifetime{expired: true}, ""
	}
	life.ttl = time.Duration(min(n, int64(maxTTL/time.Millisecond))) * time.Millisecond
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

func (c *conn) redisSet(words [][]byte) error {
	var f setFlags
	if reason := f.parse(words[3:], "set"); reason != "" {
		return c.writeError(reason)
	}
	return c.setWithFlags(string(words[1]), words[2], &f)
}

// queueRedisSet queues the request if it is a valid SET, SETEX or PSETEX command
// with no option other than a TTL, and reports whether it did. name is the command
// name in lower case.
func (c *conn) queueRedisSet(name []byte, words [][]byte) bool {
	var f setFlags
	var value []byte
	var reason string
	switch {
	case string(name) == "set" && len(words) >= 3:
		value, reason = words[2], f.parse(words[3:], "set")
	case (string(name) == "setex" || string(name) == "psetex") && len(words) == 4:
		value = words[3]
		f.life, reason = parseExpiry(words[2], unitOf(name), false, true, "")
	default:
		return false
	}
	if reason != "" || f.nx || f.xx || f.get || f.keepTTL ||
		!c.queueSet(string(words[1]), Item{Value: value}, f.life, (*conn).replyToRedisSet) {
		return false
	}
	c.counters[sets].Add(1)
	return true
}

func (c *conn) replyToRedisSet(err error) {
	if err != nil {
		c.writeCacheError(err)
	} else {
		c.writeSimple("OK")
	}
}

// setWithFlags executes a SET command with the options in f and writes the
// reply.
func (c *conn) setWithFlags(key string, value []byte, f *setFlags) error {
	s := c.server
	c.counters[sets].Add(1)
	it := Item{Value: value}
	if !f.get && !f.keepTTL && !f.xx && !(f.nx && f.life.expired) {
		var options []peercache.SetOption
		if f.nx {
			options = append(options, peercache.IfAbsent())
		}
		err := s.set(s.state.ctx, key, it, f.life, options...)
		switch {
		case errors.Is(err, peercache.ErrConflict):
			return c.writeNull()
		case err != nil:
			return c.writeCacheError(err)
		default:
			return c.writeSimple("OK")
		}
	}
	done := false
	h, _, err := s.update(s.state.ctx, key, func(h *keyState) mutation {
		done = !(f.nx && h.found || f.xx && !h.found)
		switch {
		case !done:
			return mutation{}
		case f.keepTTL && h.found:
			return mutation{kind: mutSetKeepTTL, item: it}
		default:
			return mutation{mutSet, it, f.life}
		}
	})
	switch {
	case err != nil:
		return c.writeCacheError(err)
	case f.get:
		return c.replyItem(&h.Item, h.found, nil)
	case !done:
		return c.writeNull()
	default:
		return c.writeSimple("OK")
	}
}

func (c *conn) redisSetNX(words [][]byte) error {
	s := c.server
	c.counters[sets].Add(1)
	err := s.set(s.state.ctx, string(words[1]), Item{Value: words[2]}, lifetime{}, peercache.IfAbsent())
	switch {
	case errors.Is(err, peercache.ErrConflict):
		return c.writeInt(0)
	case err != nil:
		return c.writeCacheError(err)
	default:
		return c.writeInt(1)
	}
}

// redisSetEX handles the SETEX and PSETEX commands.
func (c *conn) redisSetEX(words [][]byte) error {
	name := strings.ToLower(string(words[0]))
	life, reason := parseExpiry(words[2], unitOf(words[0]), false, true, name)
	if reason != "" {
		return c.writeError(reason)
	}
	return c.setWithFlags(string(words[1]), words[3], &setFlags{life: life})
}

func (c *conn) redisGetSet(words [][]byte) error {
	return c.setWithFlags(string(words[1]), words[2], &setFlags{get: true})
}

func (c *conn) redisGetDel(words [][]byte) error {
	c.counters[gets].Add(1)
	h, _, err := c.server.update(c.server.state.ctx, string(words[1]), func(*keyState) mutation {
		return mutation{kind: mutDelete}
	})
	return c.replyItem(&h.Item, h.found, err)
}

func (c *conn) redisGetEX(words [][]byte) error {
	var f setFlags
	if reason := f.parse(words[2:], "getex"); reason != "" {
		// Redis checks that the key exists before it validates the expiry time.
		if reason != textSyntax {
			if _, ok, err := c.server.get(c.server.state.ctx, string(words[1])); err == nil && !ok {
				return c.writeNull()
			}
		}
		return c.writeError(reason)
	}
	if !f.persist && !f.expires {
		return c.redisGet(words)
	}
	c.counters[gets].Add(1)
	h, _, err := c.server.update(c.server.state.ctx, string(words[1]), func(h *keyState) mutation {
		if !h.found {
			return mutation{}
		}
		return mutation{mutSet, h.Item, f.life}
	})
	return c.replyItem(&h.Item, h.found, err)
}

// keysOf returns words[0], words[step], words[2*step] and so on, as strings.
func keysOf(words [][]byte, step int) []string {
	names := make([]string, 0, len(words)/step)
	for i := 0; i < len(words); i += step {
		names = append(names, string(words[i]))
	}
	return names
}

func (c *conn) redisMGet(words [][]byte) error {
	names := keysOf(words[1:], 1)
	c.counters[gets].Add(int64(len(names)))
	items, err := c.server.getMany(c.server.state.ctx, names)
	if err != nil {
		return c.writeCacheError(err)
	}
	c.writeArrayLen(len(names))
	for _, name := range names {
		it, ok := items[name]
		if err := c.replyItem(&it, ok, nil); err != nil {
			return err
		}
	}
	return nil
}

func (c *conn) redisMSet(words [][]byte) error {
	if len(words)%2 == 0 {
		return c.writeArityError([]byte("mset"))
	}
	s := c.server
	items := make(map[string]Item, len(words)/2)
	for i := 1; i < len(words); i += 2 {
		items[string(words[i])] = Item{Value: words[i+1]}
	}
	c.counters[sets].Add(int64(len(items)))
	err := ignorePartialWrite(s.Cache.SetMany(s.state.ctx, items, peercache.WithTTL(0)))
	for key := range items {
		s.state.accesses.forget(key)
	}
	if err != nil {
		return c.writeCacheError(err)
	}
	return c.writeSimple("OK")
}

// redisMSetNX handles the MSETNX command, which sets several keys only if none
// of them exists. Unlike in Redis, the command is not atomic. Other clients may
// see some keys before all of them are written. If another client creates one
// of the keys concurrently, the keys already written are briefly visible until
// they are rolled back.
func (c *conn) redisMSetNX(words [][]byte) error {
	if len(words)%2 == 0 {
		return c.writeArityError([]byte("msetnx"))
	}
	s, ctx := c.server, c.server.state.ctx
	existing, err := s.Cache.LookupMany(ctx, keysOf(words[1:], 2))
	if err != nil {
		return c.writeCacheError(err)
	}
	if len(existing) > 0 {
		return c.writeInt(0)
	}
	// If a key is listed twice, its last value wins.
	last := make(map[string][]byte, len(words)/2)
	for i := 1; i < len(words); i += 2 {
		last[string(words[i])] = words[i+1]
	}
	versions := make(map[string]peercache.Version, len(last))
	for key, value := range last {
		var version peercache.Version
		err := s.set(ctx, key, Item{Value: value}, lifetime{},
			peercache.IfAbsent(), peercache.ReportVersion(&version))
		if err == nil {
			versions[key] = version
			continue
		}
		for key, version := range versions {
			// Roll back the write, unless the key has been overwritten since.
			s.Cache.DeleteVersion(ctx, key, version)
		}
		if errors.Is(err, peercache.ErrConflict) {
			return c.writeInt(0)
		}
		return c.writeCacheError(err)
	}
	c.counters[sets].Add(int64(len(last)))
	return c.writeInt(1)
}

// editValue atomically replaces the value of key and keeps its TTL. It calls f
// with the current value, or with nil if the key does not exist. f returns the
// new value, or nil to leave the key unchanged. To reject the command, f
// returns an error reply as its second result. If editValue returns false, it
// has already written an error reply.
func (c *conn) editValue(key []byte, f func(old []byte) (value []byte, reason string)) (ok bool, err error) {
	reason := ""
	c.counters[sets].Add(1)
	_, _, err = c.server.update(c.server.state.ctx, string(key), func(h *keyState) mutation {
		var value []byte
		value, reason = f(h.Value)
		switch {
		case reason != "" || value == nil:
			return mutation{}
		case len(value) > c.server.maxValue():
			reason = textTooLarge
			return mutation{}
		case h.found:
			return mutation{kind: mutSetKeepTTL, item: h.withValue(value)}
		default:
			return mutation{mutSet, Item{Value: value}, lifetime{}}
		}
	})
	switch {
	case err != nil:
		return false, c.writeCacheError(err)
	case reason != "":
		return false, c.writeError(reason)
	default:
		return true, nil
	}
}

func (c *conn) redisAppend(words [][]byte) error {
	size := 0
	ok, err := c.editValue(words[1], func(old []byte) ([]byte, string) {
		value := append(append(make([]byte, 0, len(old)+len(words[2])), old...), words[2]...)
		size = len(value)
		return value, ""
	})
	if !ok {
		return err
	}
	return c.writeInt(int64(size))
}

func (c *conn) redisStrLen(words [][]byte) error {
	it, _, err := c.server.get(c.server.state.ctx, string(words[1]))
	if err != nil {
		return c.writeCacheError(err)
	}
	return c.writeInt(int64(len(it.Value)))
}

// redisIncr handles the INCR, DECR, INCRBY and DECRBY commands.
func (c *conn) redisIncr(words [][]byte) error {
	delta := int64(1)
	if len(words) == 3 {
		var ok bool
		if delta, ok = parseInt(words[2]); !ok {
			return c.writeError(textNotInteger)
		}
	}
	if down := words[0][0]|' ' == 'd'; down {
		if delta == math.MinInt64 {
			return c.writeError("ERR decrement would overflow")
		}
		delta = -delta
	}
	var n int64
	ok, err := c.editValue(words[1], func(old []byte) ([]byte, string) {
		n = 0
		if old != nil {
			var ok bool
			if n, ok = parseInt(old); !ok {
				return nil, textNotInteger
			}
		}
		if delta > 0 && n > math.MaxInt64-delta || delta < 0 && n < math.MinInt64-delta {
			return nil, "ERR increment or decrement would overflow"
		}
		n += delta
		return formatInt(n), ""
	})
	if !ok {
		return err
	}
	return c.writeInt(n)
}

// floatBits is the mantissa size of the x86 long double type, which Redis uses
// for INCRBYFLOAT.
const floatBits = 64

func parseFloat(b []byte) (*big.Float, bool) {
	if len(b) == 0 || len(b) > 256 || isSpace(b[0]) {
		return nil, false
	}
	f, _, err := big.ParseFloat(string(b), 0, floatBits, big.ToNearestEven)
	if f != nil && err == nil && !f.IsInf() && f.MantExp(nil) > 1<<14 {
		return nil, false
	}
	return f, err == nil
}

func (c *conn) redisIncrByFloat(words [][]byte) error {
	const notFloat = "ERR value is not a valid float"
	delta, ok := parseFloat(words[2])
	if !ok {
		return c.writeError(notFloat)
	}
	var text []byte
	ok, err := c.editValue(words[1], func(old []byte) ([]byte, string) {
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
	if !ok {
		return err
	}
	return c.writeBulk(text)
}

func (c *conn) redisGetRange(words [][]byte) error {
	from, ok := parseInt(words[2])
	to, toOK := parseInt(words[3])
	if !ok || !toOK {
		return c.writeError(textNotInteger)
	}
	it, _, err := c.server.get(c.server.state.ctx, string(words[1]))
	if err != nil {
		return c.writeCacheError(err)
	}
	size := int64(len(it.Value))
	if from < 0 && to < 0 && from > to {
		return c.writeBulk(nil)
	}
	if from < 0 {
		from = max(size+from, 0)
	}
	if to < 0 {
		to = max(size+to, 0)
	}
	if to = min(to, size-1); from > to {
		return c.writeBulk(nil)
	}
	return c.writeBulk(it.Value[from : to+1])
}

func (c *conn) redisSetRange(words [][]byte) error {
	at, ok := parseInt(words[2])
	switch {
	case !ok:
		return c.writeError(textNotInteger)
	case at < 0:
		return c.writeError("ERR offset is out of range")
	case len(words[3]) > 0 && at > int64(c.server.maxValue()-len(words[3])):
		return c.writeError(textTooLarge)
	}
	size := 0
	ok, err := c.editValue(words[1], func(old []byte) ([]byte, string) {
		if size = len(old); len(words[3]) == 0 {
			return nil, ""
		}
		size = max(size, int(at)+len(words[3]))
		value := make([]byte, size)
		copy(value, old)
		copy(value[at:], words[3])
		return value, ""
	})
	if !ok {
		return err
	}
	return c.writeInt(int64(size))
}
