//go:build unix

package process

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// coldMemberEnv holds the addresses of the members, starting with the address of
// the process that runs TestColdMember.
const coldMemberEnv = "PEERCACHE_TEST_COLD"

// BenchmarkColdStart measures 10,000 concurrent Gets of distinct keys in a new
// cluster of three processes. Each load takes 200 ms, and LoadTimeout is 2 s.
func BenchmarkColdStart(b *testing.B) {
	for _, bench := range []struct {
		name   string
		ranges [3]string // keys that each member reads
	}{
		{"one", [3]string{"0 10000", "0 0", "0 0"}},
		{"spread", [3]string{"0 3333", "3333 6666", "6666 10000"}},
		{"each", [3]string{"0 10000", "0 10000", "0 10000"}},
	} {
		b.Run(bench.name, func(b *testing.B) {
			b.StopTimer()
			totals := make(map[string]float64)
			for range b.N {
				members := startColdMembers(b)
				b.StartTimer()
				for i, m := range members {
					fmt.Fprintln(m.in, bench.ranges[i])
				}
				for _, m := range members {
					totals["errors/op"] += m.read(b)
				}
				b.StopTimer()
				for _, m := range members {
					fmt.Fprintln(m.in)
					for _, unit := range []string{"cpu-ms/op", "loads/op", "requests/op"} {
						totals[unit] += m.read(b)
					}
				}
				for _, m := range members {
					m.stop()
				}
			}
			for unit, total := range totals {
				b.ReportMetric(total/float64(b.N), unit)
			}
		})
	}
}

type coldMember struct {
	in   io.Writer
	out  io.Reader
	stop func()
}

func (m coldMember) read(b *testing.B) (number float64) {
	_, err := fmt.Fscanln(m.out, &number)
	require.NoError(b, err)
	return number
}

// startColdMembers starts three processes and waits until they are ready.
func startColdMembers(b *testing.B) (members []coldMember) {
	addrs := loopback.Addrs(b, 3)
	for _, addr := range addrs {
		cmd := exec.Command(os.Args[0], "-test.run=^TestColdMember$")
		cmd.Env = append(os.Environ(), coldMemberEnv+"="+addr+" "+strings.Join(addrs, " "))
		cmd.Stderr = os.Stderr
		in, err := cmd.StdinPipe()
		require.NoError(b, err)
		out, err := cmd.StdoutPipe()
		require.NoError(b, err)
		require.NoError(b, cmd.Start())
		stop := sync.OnceFunc(func() { cmd.Process.Kill(); cmd.Wait() })
		b.Cleanup(stop)
		members = append(members, coldMember{in, out, stop})
	}
	for _, m := range members {
		m.read(b)
	}
	return members
}

// TestColdMember is not a real test. It is a child process of BenchmarkColdStart,
// and answers each line of its standard input with numbers.
func TestColdMember(t *testing.T) {
	addrs := strings.Fields(os.Getenv(coldMemberEnv))
	if len(addrs) == 0 {
		t.Skip("runs only as a child process of BenchmarkColdStart")
	}
	n := clustertest.StartNode(t, peercache.Config{
		Listen: addrs[0], Join: addrs[1:], Logger: slog.New(slog.DiscardHandler),
	})
	cache := clustertest.NewCache(t, n, peercache.Options[string]{
		LoadTimeout: 2 * time.Second,
		Load: func(ctx context.Context, key string) (string, error) {
			time.Sleep(200 * time.Millisecond)
			return "value of " + key, ctx.Err()
		},
	})
	require.NoError(t, n.WaitMembers(t.Context(), 3))
	require.NoError(t, n.WaitReady(t.Context()))
	fmt.Println(0)

	var from, to int
	fmt.Scanln(&from, &to)
	before := cpuTime(t)
	var failed atomic.Int64
	var wg sync.WaitGroup
	for i := from; i < to; i++ {
		wg.Go(func() {
			if _, err := cache.Get(context.Background(), strconv.Itoa(i)); err != nil {
				failed.Add(1)
			}
		})
	}
	wg.Wait()
	fmt.Println(failed.Load())

	fmt.Scanln()
	stats := cache.Stats()
	fmt.Printf("%d\n%d\n%d\n", (cpuTime(t) - before).Milliseconds(), stats.Loads, stats.ServerRequests)
	fmt.Scanln()
}

func cpuTime(t *testing.T) time.Duration {
	var usage syscall.Rusage
	require.NoError(t, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
