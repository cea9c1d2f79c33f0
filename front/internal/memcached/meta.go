package memcached

import (
	"encoding/base64"
	"strconv"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
)

// This file and meta_write.go implement memcached's meta commands. A meta
// command has a key and a list of single-letter flags, some of which take an
// argument, called a token. Many flags request a field in the reply, and the
// fields are returned in the order of the flags.
//
// Meta commands can grant a client the recache token, which is the right to recompute
// ("recache") an item. The meta state is stored in the item itself, so only
// one client in the whole cluster wins the token.

// A metaRequest is a parsed memcached meta command.
type metaRequest struct {
	key    string
	binary bool     // whether the key was sent in base64
	flags  [][]byte // raw flags, in request order

	// These fields report whether the q, v, u, I and x flags were given,
	// respectively.
	quiet, value, noBump, invalidate, removeValue bool
	hasCompareCAS, hasNewCAS                      bool
	compareCAS, newCAS                            uint64 // arguments of the C and E flags
	// arguments of the T and N flags, or nil if not given
	ttl, vivify    *backend.Lifetime
	recache        *backend.Lifetime // argument of the R flag, or nil if not given
	clientFlags    uint32            // argument of the F flag
	delta, initial uint64            // arguments of the D and J flags
	mode           byte              // argument of the M flag, or 0 if not given
}

const (
	maxMetaFlags = 20
	maxOpaqueLen = 32 // maximum length of an O flag, including the letter
)

// Error replies for invalid meta command flags.
const (
	badFlag            = "CLIENT_ERROR invalid flag"
	badDuplicateFlag   = "CLIENT_ERROR duplicate flag"
	badToken           = "CLIENT_ERROR bad token in command line format"
	badKey             = "CLIENT_ERROR error decoding key"
	badOpaque          = "CLIENT_ERROR opaque token too long"
	badOrDuplicateFlag = "CLIENT_ERROR invalid or duplicate flag"
)

// parseMeta parses the key and flags of a meta command. The second result is
// the error reply to send if they are invalid, or "" if they are valid.
func parseMeta(key []byte, flags [][]byte) (m metaRequest, reason string) {
	m = metaRequest{key: string(key), flags: flags, delta: 1}
	if len(key) > maxKeyLen {
		return m, replyBadFormat
	}
	if len(flags) > maxMetaFlags {
		return m, "CLIENT_ERROR options flags are too long"
	}
	var seen [128]bool
	for _, flag := range flags {
		letter := flag[0]
		token := flag[1:]
		if letter >= 127 || seen[letter] {
			return m, badDuplicateFlag
		}
		seen[letter] = true
		if bad := m.parseFlag(letter, token); bad != "" {
			if bad == badFlag {
				return m, bad
			}
			reason = bad // If several tokens are invalid, report the last error.
		}
	}
	return m, reason
}

// parseFlag records one flag in m. It returns an error reply if the flag or its
// token is invalid, and "" otherwise.
func (m *metaRequest) parseFlag(letter byte, token []byte) (reason string) {
	number := func(to *uint64, reason string) string {
		n, err := strconv.ParseUint(string(token), 10, 64)
		if err != nil {
			return reason
		}
		*to = n
		return ""
	}
	life := func(to **backend.Lifetime) string {
		l, ok := parseLifetime(token)
		if !ok {
			return badToken
		}
		*to = &l
		return ""
	}
	switch letter {
	case 'b':
		key, err := base64.StdEncoding.DecodeString(m.key)
		if err != nil || len(key) == 0 {
			return badKey
		}
		m.key = string(key)
		m.binary = true
	case 'N':
		return life(&m.vivify)
	case 'T':
		return life(&m.ttl)
	case 'R':
		return life(&m.recache)
	case 'C':
		m.hasCompareCAS = true
		return number(&m.compareCAS, badToken)
	case 'E':
		m.hasNewCAS = true
		return number(&m.newCAS, badToken)
	case 'F':
		n, err := strconv.ParseUint(string(token), 10, 32)
		if err != nil {
			return replyBadFormat
		}
		m.clientFlags = uint32(n)
	case 'D':
		return number(&m.delta, "CLIENT_ERROR invalid numeric delta value")
	case 'J':
		return number(&m.initial, "CLIENT_ERROR invalid numeric initial value")
	case 'M':
		if len(token) > 0 {
			m.mode = token[0]
		}
	case 'O':
		if len(token) >= maxOpaqueLen {
			return badOpaque
		}
	case 'v':
		m.value = true
	case 'u':
		m.noBump = true
	case 'q':
		m.quiet = true
	case 'I':
		m.invalidate = true
	case 'x':
		m.removeValue = true
	case 'P', 'L', 'k', 's', 't', 'c', 'f', 'h', 'l':
	default:
		return badFlag
	}
	return ""
}

// hasAnyFlag reports whether the request has a flag with any of the given
// letters.
func (m *metaRequest) hasAnyFlag(letters string) bool {
	for _, flag := range m.flags {
		for i := range len(letters) {
			if flag[0] == letters[i] {
				return true
			}
		}
	}
	return false
}

// newMetaState returns the meta state to store with an item written by this request. It
// combines the given state bits with the request's b flag (base64 key) and E
// flag (explicit CAS unique).
func (m *metaRequest) newMetaState(state uint8) backend.MetaState {
	if m.binary {
		state |= backend.MetaBinaryKey
	}
	return backend.MetaState{State: state, CASUnique: m.newCAS}
}

// A metaResult holds the item properties that the flags of a meta command can
// request in the reply.
type metaResult struct {
	casUnique   uint64
	size        int
	clientFlags uint32
	ttl         time.Duration // remaining TTL, or 0 for no expiry
	idle        time.Duration
	fetched     bool
	binary      bool
	created     bool // whether the command created the item
}

// writeMetaFlags appends the fields requested by m's flags to the reply. For a
// cache miss, it writes only the opaque token and the key.
func (c *conn) writeMetaFlags(m *metaRequest, res metaResult, miss bool) {
	number := func(letter byte, n int64) { c.Out = strconv.AppendInt(append(c.Out, ' ', letter), n, 10) }
	for _, flag := range m.flags {
		switch letter := flag[0]; {
		case letter == 'O':
			c.Out = append(append(c.Out, ' '), flag...)
		case letter == 'k' && res.binary:
			c.Out = append(base64.StdEncoding.AppendEncode(append(c.Out, " k"...), []byte(m.key)), " b"...)
		case letter == 'k':
			c.Out = append(append(c.Out, " k"...), m.key...)
		case miss:
		case letter == 'T':
			res.ttl = m.ttl.TTL
		case letter == 'N' && res.created:
			res.ttl = m.vivify.TTL
		case letter == 't' && res.ttl == 0:
			c.Out = append(c.Out, " t-1"...)
		case letter == 't':
			number('t', ttlSeconds(res.ttl))
		case letter == 'c':
			c.Out = strconv.AppendUint(append(c.Out, " c"...), res.casUnique, 10)
		case letter == 's':
			number('s', int64(res.size))
		case letter == 'f':
			number('f', int64(res.clientFlags))
		case letter == 'l':
			number('l', int64(res.idle/time.Second))
		case letter == 'h' && res.fetched:
			number('h', 1)
		case letter == 'h':
			number('h', 0)
		}
	}
}

// ttlSeconds rounds d to whole seconds. It returns at least 1, so that an item
// that is about to expire is not reported as expired.
func ttlSeconds(d time.Duration) int64 { return max(int64(d.Round(time.Second)/time.Second), 1) }

// metaGet handles the mg (meta get) command.
func (c *conn) metaGet(words [][]byte) error {
	if len(words) < 2 {
		return c.writeLine(replyError)
	}
	m, reason := parseMeta(words[1], words[2:])
	if reason != "" {
		return c.writeLine(reason)
	}
	c.Counters[clientconn.Metas].Add(1)
	c.Counters[clientconn.Gets].Add(1)
	if !m.hasAnyFlag("cCtTNRhlE") {
		it, ok, err := c.db.Get(c.Manager.Ctx, m.key)
		if err != nil {
			return c.writeLine(errorReply(err))
		}
		if !ok {
			return c.metaMiss(&m)
		}
		if it.Lease.State&(backend.MetaStale|backend.MetaWon) != backend.MetaStale {
			return c.metaHit(&m, &it, metaResult{}, false)
		}
	}
	entry, unique, res, won, err := c.getOrWinRecache(&m)
	switch {
	case err != nil:
		return c.writeLine(errorReply(err))
	case !entry.Found:
		return c.metaMiss(&m)
	}
	if unique != 0 {
		entry.CASUnique = unique
	}
	res.casUnique = entry.CASUnique
	res.ttl = entry.RemainingTTL()
	return c.metaHit(&m, &entry.Item, res, won)
}

// getOrWinRecache looks up an item for the mg (meta get) command and applies the
// command's side effects. These are creating a missing item, updating the TTL,
// and granting the recache token, which is the right to recompute the item. The "won"
// result reports whether this client received the token. Only one client in the
// cluster wins each token.
func (c *conn) getOrWinRecache(
	m *metaRequest,
) (entry backend.Entry, unique uint64, res metaResult, won bool, err error) {
	plan := func(entry *backend.Entry) backend.Mutation {
		res.created = false
		won = false
		if !entry.Found {
			if m.vivify == nil {
				return backend.Mutation{}
			}
			res.created = true
			won = true
			return backend.ReplaceWith(backend.NewItem([]byte{}, 0, m.newMetaState(backend.MetaWon)), *m.vivify)
		}
		state := entry.Lease.State
		expiresSoon := m.recache != nil && !entry.Expires.IsZero() && entry.RemainingTTL() < m.recache.TTL
		won = state&backend.MetaWon == 0 && (state&backend.MetaStale != 0 || expiresSoon)
		if !won && m.ttl == nil {
			return backend.Mutation{}
		}
		v := backend.Mutation{Action: backend.ReplaceKeepTTL, Item: entry.Item}
		v.Item.Lease.CASUnique = entry.CASUnique
		if won {
			v.Item.Lease.State |= backend.MetaWon
		}
		if m.ttl != nil {
			v.Action = backend.Replace
			v.Life = *m.ttl
		}
		return v
	}
	e, ok, err := c.db.Cache.LookupEntry(c.Manager.Ctx, m.key)
	if err != nil {
		return backend.Entry{}, 0, res, false, err
	}
	if !ok && c.db.ReadThrough && m.vivify == nil {
		if e, ok, err = c.db.LoadEntry(c.Manager.Ctx, m.key); err != nil {
			return backend.Entry{}, 0, res, false, err
		}
	}
	entry = backend.NewEntry(e, ok)
	res.idle, res.fetched = c.db.IdleTime(m.key, &entry)
	// A stale fallback has no version for a conditional write, so it is returned
	// without applying the flags that would modify the item.
	isFallback := entry.Found && entry.Version == peercache.Version{}
	if !isFallback && plan(&entry).Action != backend.Keep {
		if entry, unique, err = c.db.Update(c.Manager.Ctx, m.key, plan); err != nil {
			return backend.Entry{}, 0, res, false, err
		}
	}
	if res.created {
		entry = backend.Entry{Item: backend.NewItem([]byte{}, 0, m.newMetaState(0)), Found: true}
	}
	if entry.Found && !m.noBump {
		c.db.RecordRead(m.key)
	}
	return entry, unique, res, won, nil
}

// metaMiss writes the mg reply for a key that was not found.
func (c *conn) metaMiss(m *metaRequest) error {
	if m.quiet {
		return nil
	}
	c.Out = append(c.Out, "EN"...)
	c.writeMetaFlags(m, metaResult{binary: m.binary}, true)
	return c.writeLine("")
}

// metaHit writes the mg reply for an item that was found.
func (c *conn) metaHit(m *metaRequest, it *backend.Item, res metaResult, won bool) error {
	c.Counters[clientconn.GetHits].Add(1)
	value := m.value && (!m.hasCompareCAS || m.compareCAS != res.casUnique)
	if value && !c.ReserveReply(len(it.Value)) {
		return c.writeLine(errorReply(clientconn.ErrNoBufferSpace))
	}
	if value {
		c.Out = strconv.AppendInt(append(c.Out, "VA "...), int64(len(it.Value)), 10)
	} else {
		c.Out = append(c.Out, "HD"...)
	}
	res.size = len(it.Value)
	res.clientFlags = it.Flags
	res.binary = it.Lease.State&backend.MetaBinaryKey != 0
	c.writeMetaFlags(m, res, false)
	if it.Lease.State&backend.MetaWon != 0 {
		c.Out = append(c.Out, " Z"...)
	}
	if it.Lease.State&backend.MetaStale != 0 {
		c.Out = append(c.Out, " X"...)
	}
	if won {
		c.Out = append(c.Out, " W"...)
	}
	c.writeLine("")
	if !value {
		return nil
	}
	c.WriteValue(it.Value)
	return c.writeLine("")
}
