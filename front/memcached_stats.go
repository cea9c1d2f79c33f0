package front

import (
	"fmt"
	"os"
	"runtime"
	"time"
)

// mcStats handles the stats command. It omits the memcached statistics that
// have no equivalent in peercache.
func (c *conn) mcStats(words [][]byte) error {
	if len(words) == 1 {
		return c.writeStats(c.server.stats())
	}
	s := c.server
	stats := s.Cache.Stats()
	switch string(words[1]) {
	case "reset":
		return c.writeLine("RESET")
	case "items":
		return c.writeStats([]stat{
			{"items:1:number", stats.Entries},
			{"items:1:mem_requested", stats.Bytes},
			{"items:1:evicted", stats.Evictions},
			{"items:1:reclaimed", stats.Expirations},
		})
	case "slabs":
		return c.writeStats([]stat{{"active_slabs", 1},
			{"total_malloced", stats.Bytes}})
	case "sizes":
		return c.writeStats([]stat{{"sizes_status", "disabled"}})
	case "settings":
		return c.writeStats([]stat{
			{"maxbytes", s.Cache.Node().Stats().MaxBytes},
			{"maxconns", s.maxConns()},
			{"num_threads", runtime.GOMAXPROCS(0)},
			{"cas_enabled", "yes"},
			{"item_size_max", s.maxValue()},
			{"evictions", "on"},
			{"idle_timeout", int(s.idleTimeout() / time.Second)},
			{"auth_enabled_ascii", yesOrNo(s.Password != "")},
			{"ssl_enabled", yesOrNo(s.TLS != nil)},
			{"flush_enabled", "yes"},
			{"dump_enabled", "no"},
			{"detail_enabled", "no"},
		})
	case "conns":
		return c.writeStats(s.connStats())
	case "detail":
		return c.writeLine("CLIENT_ERROR stats detail not allowed")
	case "cachedump":
		return c.writeLine("CLIENT_ERROR stats cachedump not allowed")
	default:
		return c.writeLine(replyError)
	}
}

func yesOrNo(v bool) string {
	if v {
		return "yes"
	}
	return "no"
}

// A stat is one STAT line in the reply to the stats command.
type stat struct {
	name  string
	value any
}

func (c *conn) writeStats(stats []stat) error {
	for _, s := range stats {
		c.out = fmt.Appendf(c.out, "STAT %s %v\r\n", s.name, s.value)
	}
	return c.writeLine("END")
}

// stats returns the general statistics under their memcached names. Item
// statistics cover only the part of the cache that is stored on this node.
func (s *Server) stats() []stat {
	n, open, total, rejected := s.totalCounters()
	stats := s.Cache.Stats()
	of := func(c counter) int64 { return n[c].Load() }
	return []stat{
		{"pid", os.Getpid()},
		{"uptime", int64(time.Since(s.state.startTime) / time.Second)},
		{"time", time.Now().Unix()},
		{"version", memcachedVersion},
		{"pointer_size", 32 << (^uint(0) >> 63)},
		{"max_connections", s.maxConns()},
		{"curr_connections", open},
		{"total_connections", total},
		{"rejected_connections", rejected},
		{"connection_structures", open},
		{"listen_disabled_num", rejected},
		{"cmd_get", of(gets)},
		{"cmd_set", of(sets)},
		{"cmd_flush", of(flushes)},
		{"cmd_touch", of(touches)},
		{"cmd_meta", of(metas)},
		{"get_hits", of(getHits)},
		{"get_misses", max(of(gets)-of(getHits), 0)},
		{"delete_misses", of(deletes) - of(deleteHits)},
		{"delete_hits", of(deleteHits)},
		{"incr_misses", of(incrs) - of(incrHits)},
		{"incr_hits", of(incrHits)},
		{"decr_misses", of(decrs) - of(decrHits)},
		{"decr_hits", of(decrHits)},
		{"cas_misses", of(casMisses)},
		{"cas_hits", of(casHits)},
		{"cas_badval", of(casMismatches)},
		{"touch_hits", of(touchHits)},
		{"touch_misses", of(touches) - of(touchHits)},
		{"store_too_large", of(tooLarge)},
		{"auth_cmds", of(auths)},
		{"auth_errors", of(authErrors)},
		{"bytes_read", of(bytesRead)},
		{"bytes_written", of(bytesWritten)},
		{"accepting_conns", 1},
		{"threads", runtime.GOMAXPROCS(0)},
		{"limit_maxbytes", s.Cache.Node().Stats().MaxBytes},
		{"bytes", stats.Bytes},
		{"curr_items", stats.Entries},
		{"total_items", of(sets)},
		{"evictions", stats.Evictions},
		{"reclaimed", stats.Expirations},
	}
}

// connStats returns the address, state and idle time of each connection, for
// the "stats conns" command.
func (s *Server) connStats() (stats []stat) {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	for c := range s.state.conns {
		state := "conn_parse_cmd"
		switch {
		case c.state.is(stateIdle):
			state = "conn_read"
		case c.state.is(stateReading):
			state = "conn_nread"
		case c.state.is(stateWriting):
			state = "conn_mwrite"
		}
		stats = append(stats,
			stat{fmt.Sprintf("%d:addr", c.id), "tcp:" + c.net.RemoteAddr().String()},
			stat{fmt.Sprintf("%d:state", c.id), state},
			stat{fmt.Sprintf("%d:secs_since_last_cmd", c.id), s.state.now.Load() - c.lastActive.Load()})
	}
	return stats
}
