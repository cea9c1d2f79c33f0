package front

import (
	"encoding/base64"
	"fmt"
	"strconv"
	"time"
)

// metaReply writes the reply to a meta command that modifies an item. The reply
// consists of the status code and the requested flags. In quiet mode, the
// success code HD is suppressed.
func (c *conn) metaReply(m *metaRequest, code string, res metaResult, miss bool) error {
	if m.quiet && code == "HD" {
		return nil
	}
	res.binary = m.binary
	c.out = append(c.out, code...)
	c.writeMetaFlags(m, res, miss)
	return c.writeLine("")
}

// metaSet handles the ms (meta set) command.
func (c *conn) metaSet(words [][]byte) error {
	if len(words) < 2 {
		return c.writeLine(replyError)
	}
	if len(words) < 3 {
		return c.writeLine(replyBadFormat)
	}
	size, err := strconv.ParseInt(string(words[2]), 10, 64)
	if err != nil || size < 0 || size > maxDataLength {
		return c.writeLine(replyBadFormat)
	}
	words = c.copyWords()
	m, rejection := parseMeta(words[1], words[3:])
	mode, validMode := metaModes[m.mode]
	if rejection == "" && !validMode {
		rejection = "CLIENT_ERROR invalid mode for ms M token"
	}
	c.counters[metas].Add(1)
	c.counters[sets].Add(1)
	value, ok, err := c.readDataBlock(int(size), rejection, false)
	if err != nil || !ok {
		// The new value was too large to store, so delete the old value, which
		// is now stale.
		if rejection == "" && int(size) > c.server.maxValue() {
			c.server.Cache.Delete(c.server.state.ctx, m.key)
		}
		return err
	}
	if m.hasCompareCAS && (mode == storeSet || mode == storeReplace) {
		mode = storeCAS
	}
	// Fast path: an unconditional set does not need to read the current item.
	if mode == storeSet && !m.hasNewCAS && !m.hasAnyFlag("c") {
		it := Item{Value: value, Flags: m.clientFlags, lease: m.newLease(0)}
		if err := c.server.set(c.server.state.ctx, m.key, it, m.life()); err != nil {
			return c.writeLine(errorReply(err))
		}
		return c.metaReply(&m, "HD", metaResult{size: len(value)}, false)
	}
	code, res := "", metaResult{}
	_, unique, err := c.server.update(c.server.state.ctx, m.key, func(h *keyState) mutation {
		var v mutation
		v, code = m.planSet(h, mode, value, c.server.maxValue())
		res.size = len(v.item.Value)
		return v
	})
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	res.casUnique = unique
	if code != "HD" {
		res = metaResult{size: len(value)}
	}
	return c.metaReply(&m, code, res, false)
}

// metaModes maps the argument of the M (mode) flag of a meta set command to a
// storage mode.
var metaModes = map[byte]storeMode{
	0:   storeSet,
	'S': storeSet,
	'E': storeAdd,
	'A': storeAppend,
	'P': storePrepend,
	'R': storeReplace,
}

// life returns the lifetime given by the T flag. Without the flag, the item
// never expires.
func (m *metaRequest) life() lifetime {
	if m.ttl == nil {
		return lifetime{}
	}
	return *m.ttl
}

// planSet returns the mutation and the status code for an ms (meta set)
// command, given the key's current state. limit is the maximum value size.
func (m *metaRequest) planSet(h *keyState, mode storeMode, value []byte, limit int) (v mutation, code string) {
	v = mutation{mutSet, Item{Value: value, Flags: m.clientFlags, lease: m.newLease(0)}, m.life()}
	appends := mode == storeAppend || mode == storePrepend
	if !h.found {
		switch {
		case mode == storeCAS:
			return mutation{}, "NF"
		case appends && m.vivify != nil:
			v.life = *m.vivify
		case appends || mode == storeReplace:
			return mutation{}, "NS"
		}
		return v, "HD"
	}
	// In append and prepend mode, a C flag with the value 0 disables the
	// compare-and-swap check.
	mismatch := m.hasCompareCAS && m.compareCAS != h.casUnique && (m.compareCAS != 0 || mode == storeCAS)
	switch {
	case mode == storeAdd:
		return mutation{}, "NS"
	case mode == storeCAS && mismatch && m.invalidate && m.compareCAS != 0 && m.compareCAS < h.casUnique:
		// With the I (invalidate) flag, a write with an outdated CAS unique
		// still replaces the item. The new item is marked as stale so that a
		// client recomputes it.
		v.kind = mutSetKeepTTL
		v.item.lease.state |= leaseStale | h.lease.state&leaseWon
	case mismatch:
		return mutation{}, "EX"
	case appends && len(h.Value)+len(value) > limit:
		return mutation{}, "NS"
	case appends:
		v.kind, v.item = mutSetKeepTTL, concat(h, value, mode == storePrepend)
		v.item.lease.casUnique = m.newCAS
	}
	return v, "HD"
}

// metaDelete handles the md (meta delete) command.
func (c *conn) metaDelete(words [][]byte) error {
	if len(words) < 2 {
		return c.writeLine(replyError)
	}
	m, reason := parseMeta(words[1], words[2:])
	if reason != "" {
		return c.writeLine(badOrDuplicateFlag)
	}
	c.counters[metas].Add(1)
	c.counters[deletes].Add(1)
	code := ""
	_, _, err := c.server.update(c.server.state.ctx, m.key, func(h *keyState) mutation {
		code = "HD"
		switch {
		case !h.found:
			if code = "NF"; !m.hasCompareCAS {
				return mutation{kind: mutDelete} // The key may have a stale fallback.
			}
		case m.hasCompareCAS && m.compareCAS != h.casUnique:
			code = "EX"
		case !m.invalidate && !m.removeValue:
			return mutation{kind: mutDelete}
		default:
			return m.planInvalidate(h)
		}
		return mutation{}
	})
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	if code == "HD" {
		c.counters[deleteHits].Add(1)
	}
	return c.metaReply(&m, code, metaResult{}, true)
}

// planInvalidate returns the mutation for an md (meta delete) command that does
// not remove the item. The I flag marks the item as stale, and the x flag
// empties its value.
func (m *metaRequest) planInvalidate(h *keyState) mutation {
	v := mutation{kind: mutSetKeepTTL, item: h.Item}
	v.item.lease.casUnique = m.newCAS
	if m.removeValue {
		v = mutation{mutSet, Item{Value: []byte{}, Flags: m.clientFlags, lease: m.newLease(0)}, m.life()}
		if !m.hasNewCAS && !m.invalidate {
			v.item.lease.casUnique = h.casUnique
		}
	}
	if m.invalidate {
		v.item.lease.state = v.item.lease.state&^leaseWon | leaseStale
		if m.ttl != nil {
			v.kind, v.life = mutSet, *m.ttl
		}
	}
	return v
}

// metaArithmetic handles the ma (meta arithmetic) command.
func (c *conn) metaArithmetic(words [][]byte) error {
	if len(words) < 2 {
		return c.writeLine(replyError)
	}
	m, reason := parseMeta(words[1], words[2:])
	if reason != "" {
		return c.writeLine(badOrDuplicateFlag)
	}
	up := m.mode == 0 || m.mode == 'I' || m.mode == 'i' || m.mode == '+'
	if !up && m.mode != 'D' && m.mode != 'd' && m.mode != '-' {
		return c.writeLine("CLIENT_ERROR invalid mode for ma M token")
	}
	c.counters[metas].Add(1)
	var number uint64
	var res metaResult
	code := ""
	h, unique, err := c.server.update(c.server.state.ctx, m.key, func(h *keyState) (v mutation) {
		v, number, code = m.planArithmetic(h, up)
		res.created = !h.found
		return v
	})
	c.recordIncrDecr(up, err == nil && h.found && code == "HD")
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	if code != "HD" {
		if len(code) > 2 {
			return c.writeLine(code)
		}
		return c.metaReply(&m, code, res, true)
	}
	if m.quiet {
		return nil
	}
	res.casUnique, res.ttl, res.binary = unique, h.remainingTTL(), m.binary
	text := strconv.FormatUint(number, 10)
	if m.value {
		c.out = append(append(c.out, "VA "...), strconv.Itoa(len(text))...)
	} else {
		c.out = append(c.out, code...)
	}
	c.writeMetaFlags(&m, res, false)
	if c.writeLine(""); m.value {
		return c.writeLine(text)
	}
	return nil
}

// planArithmetic returns the mutation, the new counter value and the status
// code for an ma (meta arithmetic) command, given the key's current state. If
// the stored value is not a number, a complete error reply is returned in place
// of the status code.
func (m *metaRequest) planArithmetic(h *keyState, up bool) (v mutation, number uint64, code string) {
	switch number, ok := parseCounter(h.Value); {
	case !h.found && m.vivify == nil:
		return mutation{}, 0, "NF"
	case !h.found:
		it := Item{Value: strconv.AppendUint(nil, m.initial, 10), lease: m.newLease(0)}
		return mutation{mutSet, it, *m.vivify}, m.initial, "HD"
	case m.hasCompareCAS && m.compareCAS != 0 && m.compareCAS != h.casUnique:
		return mutation{}, 0, "EX"
	case !ok:
		return mutation{}, 0, replyNotNumber
	default:
		number = applyDelta(number, m.delta, up)
		v = mutation{kind: mutSetKeepTTL, item: h.Item}
		v.item.Value, v.item.lease.casUnique = strconv.AppendUint(nil, number, 10), m.newCAS
		if m.ttl != nil {
			v.kind, v.life = mutSet, *m.ttl
		}
		return v, number, "HD"
	}
}

// metaDebug handles the me (meta debug) command.
func (c *conn) metaDebug(words [][]byte) error {
	if len(words) < 2 || len(words[1]) > maxKeyLen {
		return c.writeLine(replyBadFormat)
	}
	key := string(words[1])
	if len(words) > 2 && string(words[2]) == "b" {
		raw, err := base64.StdEncoding.DecodeString(key)
		if err != nil {
			return c.writeLine(replyBadFormat)
		}
		key = string(raw)
	}
	c.counters[metas].Add(1)
	e, ok, err := c.server.Cache.LookupEntry(c.server.state.ctx, key)
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	if !ok {
		return c.writeLine("EN")
	}
	h := newKeyState(e, ok)
	idle, read := c.server.idleTime(key, &h)
	expires := int64(-1)
	if left := h.remainingTTL(); left > 0 {
		expires = ttlSeconds(left)
	}
	// head is memcached's per-item overhead in bytes, excluding the key and the
	// value.
	const head = 48 + 8 + 1 + 2
	c.out = fmt.Appendf(c.out, "ME %s exp=%d la=%d cas=%d fetch=%s cls=1 size=%d",
		words[1], expires, idle/time.Second, h.casUnique, yesOrNo(read), head+len(key)+len(h.Value))
	return c.writeLine("")
}
