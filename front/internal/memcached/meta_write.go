package memcached

import (
	"encoding/base64"
	"fmt"
	"strconv"
	"time"

	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
)

// metaReply writes the reply to a meta command that modifies an item. The reply
// consists of the status code and the requested flags. In quiet mode, the
// success code HD is suppressed.
func (c *conn) metaReply(m *metaRequest, code string, res metaResult, miss bool) error {
	if m.quiet && code == "HD" {
		return nil
	}
	res.binary = m.binary
	c.Out = append(c.Out, code...)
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
	c.Counters[clientconn.Metas].Add(1)
	c.Counters[clientconn.Sets].Add(1)
	value, ok, err := c.readDataBlock(int(size), rejection, false)
	if err != nil || !ok {
		// The new value was too large to store, so delete the old value, which
		// is now stale.
		if rejection == "" && int(size) > c.maxValue {
			c.db.Cache.Delete(c.Manager.Ctx, m.key)
		}
		return err
	}
	if m.hasCompareCAS && (mode == storeSet || mode == storeReplace) {
		mode = storeCAS
	}
	// Fast path: an unconditional set does not need to read the current item.
	if mode == storeSet && !m.hasNewCAS && !m.hasAnyFlag("c") {
		it := backend.NewItem(value, m.clientFlags, m.newMetaState(0))
		if err := c.db.Set(c.Manager.Ctx, m.key, it, m.life()); err != nil {
			return c.writeLine(errorReply(err))
		}
		return c.metaReply(&m, "HD", metaResult{size: len(value)}, false)
	}
	code := ""
	res := metaResult{}
	_, unique, err := c.db.Update(c.Manager.Ctx, m.key, func(entry *backend.Entry) backend.Mutation {
		var v backend.Mutation
		v, code = m.planSet(entry, mode, value, c.maxValue)
		res.size = len(v.Item.Value)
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
func (m *metaRequest) life() backend.Lifetime {
	if m.ttl == nil {
		return backend.Lifetime{}
	}
	return *m.ttl
}

// planSet returns the mutation and the status code for an ms (meta set)
// command, given the key's current state. limit is the maximum value size.
func (m *metaRequest) planSet(
	entry *backend.Entry, mode storeMode, value []byte, limit int,
) (v backend.Mutation, code string) {
	v = backend.ReplaceWith(backend.NewItem(value, m.clientFlags, m.newMetaState(0)), m.life())
	appends := mode == storeAppend || mode == storePrepend
	if !entry.Found {
		switch {
		case mode == storeCAS:
			return backend.Mutation{}, "NF"
		case appends && m.vivify != nil:
			v.Life = *m.vivify
		case appends || mode == storeReplace:
			return backend.Mutation{}, "NS"
		}
		return v, "HD"
	}
	// In append and prepend mode, a C flag with the value 0 disables the
	// compare-and-swap check.
	mismatch := m.hasCompareCAS && m.compareCAS != entry.CASUnique && (m.compareCAS != 0 || mode == storeCAS)
	switch {
	case mode == storeAdd:
		return backend.Mutation{}, "NS"
	case mode == storeCAS && mismatch && m.invalidate && m.compareCAS != 0 && m.compareCAS < entry.CASUnique:
		// With the I (invalidate) flag, a write with an outdated CAS unique
		// still replaces the item. The new item is marked as stale so that a
		// client recomputes it.
		v.Action = backend.ReplaceKeepTTL
		v.Item.Lease.State |= backend.MetaStale | entry.Lease.State&backend.MetaWon
	case mismatch:
		return backend.Mutation{}, "EX"
	case appends && len(entry.Value)+len(value) > limit:
		return backend.Mutation{}, "NS"
	case appends:
		v.Action = backend.ReplaceKeepTTL
		v.Item = concat(entry, value, mode == storePrepend)
		v.Item.Lease.CASUnique = m.newCAS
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
	c.Counters[clientconn.Metas].Add(1)
	c.Counters[clientconn.Deletes].Add(1)
	code := ""
	_, _, err := c.db.Update(c.Manager.Ctx, m.key, func(entry *backend.Entry) backend.Mutation {
		code = "HD"
		switch {
		case !entry.Found:
			code = "NF"
			if !m.hasCompareCAS {
				return backend.Mutation{Action: backend.Delete} // The key may have a stale fallback.
			}
		case m.hasCompareCAS && m.compareCAS != entry.CASUnique:
			code = "EX"
		case !m.invalidate && !m.removeValue:
			return backend.Mutation{Action: backend.Delete}
		default:
			return m.planInvalidate(entry)
		}
		return backend.Mutation{}
	})
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	if code == "HD" {
		c.Counters[clientconn.DeleteHits].Add(1)
	}
	return c.metaReply(&m, code, metaResult{}, true)
}

// planInvalidate returns the mutation for an md (meta delete) command that does
// not remove the item. The I flag marks the item as stale, and the x flag
// empties its value.
func (m *metaRequest) planInvalidate(entry *backend.Entry) backend.Mutation {
	v := backend.Mutation{Action: backend.ReplaceKeepTTL, Item: entry.Item}
	v.Item.Lease.CASUnique = m.newCAS
	if m.removeValue {
		v = backend.ReplaceWith(backend.NewItem([]byte{}, m.clientFlags, m.newMetaState(0)), m.life())
		if !m.hasNewCAS && !m.invalidate {
			v.Item.Lease.CASUnique = entry.CASUnique
		}
	}
	if m.invalidate {
		v.Item.Lease.State = v.Item.Lease.State&^backend.MetaWon | backend.MetaStale
		if m.ttl != nil {
			v.Action = backend.Replace
			v.Life = *m.ttl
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
	c.Counters[clientconn.Metas].Add(1)
	var number uint64
	var res metaResult
	code := ""
	entry, unique, err := c.db.Update(c.Manager.Ctx, m.key, func(entry *backend.Entry) (v backend.Mutation) {
		v, number, code = m.planArithmetic(entry, up)
		res.created = !entry.Found
		return v
	})
	c.recordIncrDecr(up, err == nil && entry.Found && code == "HD")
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
	res.casUnique = unique
	res.ttl = entry.RemainingTTL()
	res.binary = m.binary
	text := strconv.FormatUint(number, 10)
	if m.value {
		c.Out = append(append(c.Out, "VA "...), strconv.Itoa(len(text))...)
	} else {
		c.Out = append(c.Out, code...)
	}
	c.writeMetaFlags(&m, res, false)
	c.writeLine("")
	if m.value {
		return c.writeLine(text)
	}
	return nil
}

// planArithmetic returns the mutation, the new counter value and the status
// code for an ma (meta arithmetic) command, given the key's current state. If
// the stored value is not a number, a complete error reply is returned in place
// of the status code.
func (m *metaRequest) planArithmetic(entry *backend.Entry, up bool) (v backend.Mutation, number uint64, code string) {
	switch number, ok := parseCounter(entry.Value); {
	case !entry.Found && m.vivify == nil:
		return backend.Mutation{}, 0, "NF"
	case !entry.Found:
		it := backend.NewItem(strconv.AppendUint(nil, m.initial, 10), 0, m.newMetaState(0))
		return backend.ReplaceWith(it, *m.vivify), m.initial, "HD"
	case m.hasCompareCAS && m.compareCAS != 0 && m.compareCAS != entry.CASUnique:
		return backend.Mutation{}, 0, "EX"
	case !ok:
		return backend.Mutation{}, 0, replyNotNumber
	default:
		number = applyDelta(number, m.delta, up)
		v = backend.Mutation{Action: backend.ReplaceKeepTTL, Item: entry.Item}
		v.Item.Value = strconv.AppendUint(nil, number, 10)
		v.Item.Lease.CASUnique = m.newCAS
		if m.ttl != nil {
			v.Action = backend.Replace
			v.Life = *m.ttl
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
	c.Counters[clientconn.Metas].Add(1)
	e, ok, err := c.db.Cache.LookupEntry(c.Manager.Ctx, key)
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	if !ok {
		return c.writeLine("EN")
	}
	entry := backend.NewEntry(e, ok)
	idle, read := c.db.IdleTime(key, &entry)
	expires := int64(-1)
	if left := entry.RemainingTTL(); left > 0 {
		expires = ttlSeconds(left)
	}
	// head is memcached's per-item overhead in bytes, excluding the key and the
	// value.
	const head = 48 + 8 + 1 + 2
	c.Out = fmt.Appendf(c.Out, "ME %s exp=%d la=%d cas=%d fetch=%s cls=1 size=%d",
		words[1], expires, idle/time.Second, entry.CASUnique, yesOrNo(read), head+len(key)+len(entry.Value))
	return c.writeLine("")
}
