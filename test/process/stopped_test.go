//go:build unix

package process

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// SIGSTOP can stop a process between any two statements, which virtual time never does. In
// these tests, a process keeps reading while it is stopped again and again. During each stop,
// another member gives every key the number of that stop.

// readerEnv makes TestReaderProcess run a member. It holds the listen address, a seed address,
// the path of the result file, and either "hot" or "spread".
const readerEnv = "PEERCACHE_TEST_READER"

const (
	stops      = 10
	spreadKeys = 500
)

// lastReads maps a value to the start of the latest read that has returned it.
type lastReads map[int64]time.Time

func (l lastReads) add(value int64, start time.Time) {
	if start.After(l[value]) {
		l[value] = start
	}
}

// TestReaderProcess is not a real test. It runs a member in a child process, which reads until
// its standard input is closed.
func TestReaderProcess(t *testing.T) {
	args := strings.Fields(os.Getenv(readerEnv))
	if len(args) == 0 {
		t.Skip("runs only as a child process")
	}
	read := readSpreadKeys
	if args[3] == "hot" {
		runtime.GOMAXPROCS(1)
		read = readHotKey
	}
	n := clustertest.StartNode(t, peercache.Config{Listen: args[0], Join: args[1:2]})
	counters, err := peercache.New(n, "counters", peercache.Options[int64]{})
	require.NoError(t, err)
	require.NoError(t, n.WaitMembers(t.Context(), 2))
	require.NoError(t, json.NewEncoder(os.Stdout).Encode(peerStatus{Addr: n.Addr()}))
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		defer cancel()
		io.Copy(io.Discard, os.Stdin)
	}()
	encoded, err := json.Marshal(read(ctx, counters))
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(args[2], encoded, 0o600))
}

// readHotKey reads one key as fast as it can.
func readHotKey(ctx context.Context, counters *peercache.Cache[int64]) lastReads {
	reads := make(lastReads)
	for ctx.Err() == nil {
		start := time.Now()
		if value, _, err := counters.Lookup(ctx, "0"); err == nil {
			reads.add(value, start)
		}
	}
	return reads
}

// readSpreadKeys starts 5,000 reads a second. As in a server, slow reads do not delay the next.
func readSpreadKeys(ctx context.Context, counters *peercache.Cache[int64]) lastReads {
	var mu sync.Mutex
	var wg sync.WaitGroup
	reads := make(lastReads)
	for i, tick := 0, time.Tick(time.Millisecond); ctx.Err() == nil; <-tick {
		for range 5 {
			key := fmt.Sprint(i % spreadKeys)
			i++
			wg.Go(func() {
				start := time.Now()
				if value, _, err := counters.Lookup(ctx, key); err == nil {
					mu.Lock()
					defer mu.Unlock()
					reads.add(value, start)
				}
			})
		}
	}
	wg.Wait()
	return reads
}

// A stoppedReader is a child process that reads, together with a member that writes.
type stoppedReader struct {
	*process
	writer   *peercache.Node
	counters *peercache.Cache[int64]
	result   string      // path of the result file
	written  []time.Time // when each value was acknowledged for all keys
}

func startReader(t *testing.T, mode string) *stoppedReader {
	r := &stoppedReader{
		writer: clustertest.StartNode(t, peercache.Config{Listen: loopback.Addr(t)}),
		result: filepath.Join(t.TempDir(), "result"),
	}
	var err error
	r.counters, err = peercache.New(r.writer, "counters", peercache.Options[int64]{})
	require.NoError(t, err)
	self, err := os.Executable()
	require.NoError(t, err)
	cmd := exec.Command(self, "-test.run=^TestReaderProcess$")
	args := []string{loopback.Addr(t), r.writer.Addr(), r.result, mode}
	cmd.Env = append(os.Environ(), readerEnv+"="+strings.Join(args, " "))
	r.process = startCommand(t, cmd)
	r.written = []time.Time{{}} // A missing key has the value 0.
	r.writeNext()
	return r
}

// writeNext gives all keys the next value.
func (r *stoppedReader) writeNext() {
	values := make(map[string]int64)
	for i := range spreadKeys {
		values[fmt.Sprint(i)] = int64(len(r.written))
	}
	require.NoError(r.t, r.counters.SetMany(r.t.Context(), values))
	r.written = append(r.written, time.Now())
}

// waitMembers waits until the writer has exactly count members, which are ready.
func (r *stoppedReader) waitMembers(count int) {
	clustertest.Eventually(r.t, fmt.Sprint("the cluster has ", count, " members"), func() bool {
		return len(r.writer.Members()) == count
	})
	require.NoError(r.t, r.writer.WaitMembers(r.t.Context(), count))
}

// requireNoStaleRead ends the process, and checks its reads.
func (r *stoppedReader) requireNoStaleRead() {
	require.NoError(r.t, r.stdin.Close())
	<-r.ended
	encoded, err := os.ReadFile(r.result)
	require.NoError(r.t, err)
	var reads lastReads
	require.NoError(r.t, json.Unmarshal(encoded, &reads))
	for value, replacedAt := range r.written[1:] {
		last := reads[int64(value)]
		assert.False(r.t, last.After(replacedAt), "%d was read %v after its replacement", value, last.Sub(replacedAt))
	}
	require.Contains(r.t, reads, int64(len(r.written)-1))
}

// The process resumes, and then learns that it has lost shards to a new member.
func TestStoppedProcessServesNoLostShard(t *testing.T) {
	long.Process(t)
	r := startReader(t, "spread")
	startProcess(t, loopback.Addr(t), r.writer.Addr())
	for range stops {
		r.waitMembers(3)
		r.signal(syscall.SIGSTOP)
		r.waitMembers(2)
		fourth := startProcess(t, loopback.Addr(t), r.writer.Addr())
		r.waitMembers(3)
		r.writeNext()
		r.signal(syscall.SIGCONT)
		r.waitMembers(4)
		require.NoError(t, fourth.stdin.Close()) // The process shuts down.
		<-fourth.ended
	}
	r.requireNoStaleRead()
}

// The process has one processor, so it continues with near cache hits when it resumes.
func TestStoppedProcessServesNoNearCopy(t *testing.T) {
	long.Process(t)
	r := startReader(t, "hot")
	for range stops {
		time.Sleep(500 * time.Millisecond) // The key becomes hot again.
		r.signal(syscall.SIGSTOP)
		r.waitMembers(1)
		r.writeNext()
		r.signal(syscall.SIGCONT)
		r.waitMembers(2)
	}
	time.Sleep(500 * time.Millisecond)
	r.requireNoStaleRead()
}
