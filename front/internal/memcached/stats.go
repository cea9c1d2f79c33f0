package memcached

import (
	"fmt"
	"os"
	"runtime"
	"time"

	"github.com/peercache/peercache/front/internal/clientconn"
)

// handleStats handles the stats command. It omits the memcached statistics that
// have no equivalent in peercache.
func (c *conn) handleStats(words [][]byte) error {
	if len(words) == 1 {
		return c.writeStats(c.generalStats())
	}
	stats := c.db.Cache.Stats()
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
			{"maxbytes", c.db.Cache.Node().Stats().MaxBytes},
			{"maxconns", c.Manager.MaxConns},
			{"num_threads", runtime.GOMAXPROCS(0)},
			{"cas_enabled", "yes"},
			{"item_size_max", c.maxValue},
			{"evictions", "on"},
			{"idle_timeout", int(c.Manager.IdleTimeout / time.Second)},
			{"auth_enabled_ascii", yesOrNo(c.Manager.Password != "")},
			{"ssl_enabled", yesOrNo(c.Manager.TLS != nil)},
			{"flush_enabled", "yes"},
			{"dump_enabled", "no"},
			{"detail_enabled", "no"},
		})
	case "conns":
		return c.writeStats(c.connStats())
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
		c.Out = fmt.Appendf(c.Out, "STAT %s %v\r\n", s.name, s.value)
	}
	return c.writeLine("END")
}

// generalStats returns the general statistics under their memcached names. Item
// statistics cover only the part of the cache that is stored on this node.
func (c *conn) generalStats() []stat {
	n, open, total, rejected := c.Manager.TotalCounters()
	stats := c.db.Cache.Stats()
	of := func(i clientconn.Counter) int64 { return n[i].Load() }
	return []stat{
		{"pid", os.Getpid()},
		{"uptime", int64(time.Since(c.Manager.StartTime) / time.Second)},
		{"time", time.Now().Unix()},
		{"version", version},
		{"pointer_size", 32 << (^uint(0) >> 63)},
		{"max_connections", c.Manager.MaxConns},
		{"curr_connections", open},
		{"total_connections", total},
		{"rejected_connections", rejected},
		{"connection_structures", open},
		{"listen_disabled_num", rejected},
		{"cmd_get", of(clientconn.Gets)},
		{"cmd_set", of(clientconn.Sets)},
		{"cmd_flush", of(clientconn.Flushes)},
		{"cmd_touch", of(clientconn.Touches)},
		{"cmd_meta", of(clientconn.Metas)},
		{"get_hits", of(clientconn.GetHits)},
		{"get_misses", max(of(clientconn.Gets)-of(clientconn.GetHits), 0)},
		{"delete_misses", of(clientconn.Deletes) - of(clientconn.DeleteHits)},
		{"delete_hits", of(clientconn.DeleteHits)},
		{"incr_misses", of(clientconn.Incrs) - of(clientconn.IncrHits)},
		{"incr_hits", of(clientconn.IncrHits)},
		{"decr_misses", of(clientconn.Decrs) - of(clientconn.DecrHits)},
		{"decr_hits", of(clientconn.DecrHits)},
		{"cas_misses", of(clientconn.CASMisses)},
		{"cas_hits", of(clientconn.CASHits)},
		{"cas_badval", of(clientconn.CASMismatches)},
		{"touch_hits", of(clientconn.TouchHits)},
		{"touch_misses", of(clientconn.Touches) - of(clientconn.TouchHits)},
		{"store_too_large", of(clientconn.TooLarge)},
		{"auth_cmds", of(clientconn.Auths)},
		{"auth_errors", of(clientconn.AuthErrors)},
		{"bytes_read", of(clientconn.BytesRead)},
		{"bytes_written", of(clientconn.BytesWritten)},
		{"accepting_conns", 1},
		{"threads", runtime.GOMAXPROCS(0)},
		{"limit_maxbytes", c.db.Cache.Node().Stats().MaxBytes},
		{"bytes", stats.Bytes},
		{"curr_items", stats.Entries},
		{"total_items", of(clientconn.Sets)},
		{"evictions", stats.Evictions},
		{"reclaimed", stats.Expirations},
	}
}

// connStats returns the address, state and idle time of each connection, for
// the "stats conns" command.
func (c *conn) connStats() (stats []stat) {
	for _, other := range c.Manager.Conns() {
		state := "conn_parse_cmd"
		switch other.State() {
		case clientconn.StateIdle:
			state = "conn_read"
		case clientconn.StateReading:
			state = "conn_nread"
		case clientconn.StateWriting:
			state = "conn_mwrite"
		}
		stats = append(stats,
			stat{fmt.Sprintf("%d:addr", other.ID), "tcp:" + other.Net.RemoteAddr().String()},
			stat{fmt.Sprintf("%d:state", other.ID), state},
			stat{fmt.Sprintf("%d:secs_since_last_cmd", other.ID), other.IdleSeconds()})
	}
	return stats
}
