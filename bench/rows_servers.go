package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
	"golang.org/x/sync/errgroup"
)

// fillServer runs w on a new Redis or memcached server.
func fillServer(contender string, w rowsFill[[]byte]) (held rowsHeld, err error) {
	backend := redisBackend
	fill := fillRedis
	if contender == rowsMemcached {
		backend = memcachedBackend
		fill = fillMemcached
	}
	err = withServer(backend, func(addr string, pid int) (err error) {
		empty := statusBytes(pid, "VmRSS")
		held.rows, err = fill(addr, w)
		held.resident = statusBytes(pid, "VmHWM") - empty
		return err
	})
	return held, err
}

// withServer calls f while the server of a backend is running.
func withServer(backend string, f func(addr string, pid int) error) error {
	server, err := startServer("peer", backend, nil)
	if err != nil {
		return err
	}
	var addr string
	var pid int
	if _, err = fmt.Sscan(server.readyLine, &addr, &pid); err == nil {
		err = f(addr, pid)
	}
	return errors.Join(err, server.stop())
}

// fillRedis returns the number of rows that Redis holds after w.
func fillRedis(addr string, w rowsFill[[]byte]) (int, error) {
	if err := limitRedis(addr, int64(w.mib)<<20, "allkeys-lru"); err != nil {
		return 0, err
	}
	ctx := context.Background()
	client := redis.NewClient(&redis.Options{Addr: addr})
	defer client.Close()
	pipeline := client.Pipeline()
	for id := range w.mib * w.perMiB {
		pipeline.Set(ctx, rowKey(id), w.row(id), rowsTTL)
		if id%100 == 99 {
			if _, err := pipeline.Exec(ctx); err != nil {
				return 0, err
			}
		}
	}
	rows, err := client.DBSize(ctx).Result()
	return int(rows), err
}

// fillMemcached returns the number of rows that memcached holds after w. It uses the
// text protocol directly, because gomemcache has no pipelining and no statistics.
func fillMemcached(addr string, w rowsFill[[]byte]) (rows int, err error) {
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(5 * time.Minute)); err != nil {
		return 0, err
	}
	out := bufio.NewWriter(conn)
	fmt.Fprintf(out, "cache_memlimit %d noreply\r\n", max(w.mib, 8)) // It refuses a smaller limit.
	for id := range w.mib * w.perMiB {
		row := w.row(id)
		fmt.Fprintf(out, "set %s 0 %.0f %d noreply\r\n%s\r\n", rowKey(id), rowsTTL.Seconds(), len(row), row)
	}
	fmt.Fprint(out, "stats\r\n")
	if err := out.Flush(); err != nil {
		return 0, err
	}
	lines := bufio.NewScanner(conn)
	for lines.Scan() {
		if count, ok := strings.CutPrefix(lines.Text(), "STAT curr_items "); ok {
			_, err := fmt.Sscan(count, &rows)
			return rows, err
		}
	}
	return 0, errors.Join(errors.New("memcached did not report its items"), lines.Err())
}

// replayOnRedis replays a trace with two eviction policies, and returns the lower number of loads.
func replayOnRedis(source *rowSource, trace []uint32, maxBytes int64, set Settings) (int, error) {
	ctx := context.Background()
	policies := []string{"allkeys-lru", "allkeys-lfu"}
	loads := make([]int, len(policies))
	var group errgroup.Group
	for i, policy := range policies {
		replay := func(addr string, _ int) error {
			if err := limitRedis(addr, maxBytes, policy); err != nil {
				return err
			}
			client := redis.NewClient(&redis.Options{Addr: addr})
			defer client.Close()
			return replayRows(trace, func(id int) error {
				if err := client.Get(ctx, rowKey(id)).Err(); !errors.Is(err, redis.Nil) {
					return err
				}
				loads[i]++
				return client.Set(ctx, rowKey(id), rowJSON(source.order(id)), rowsTTL).Err()
			})
		}
		group.Go(func() error { return withServer(redisBackend, replay) })
	}
	start := time.Now()
	err := group.Wait()
	if set.Verbose {
		fmt.Fprintf(os.Stderr, "  %v: %v loads in %.0f s\n", policies, loads, time.Since(start).Seconds())
	}
	return slices.Min(loads), err
}
