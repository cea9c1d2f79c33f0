//go:build linux

package process

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// historyProcessEnv is the environment variable that makes TestHistoryProcess
// run a peer. Its value holds the peer's index, the addresses of all peers, and
// the path of the history file.
const historyProcessEnv = "PEERCACHE_TEST_HISTORY"

const (
	historyPeers = 12
	historyKeys  = 6
	historyPace  = 25 * time.Millisecond
)

// A callRecord is one line of a history file. Each call is recorded twice: when
// it starts and when it returns.
type callRecord struct {
	ID       int
	Key      int
	Kind     string // "get", "set", "add" or "delete"
	Value    string // value written or read, or "" for none
	Time     int64  // CLOCK_MONOTONIC time, comparable across processes
	Ended    bool
	Failed   bool // whether the outcome of the call is unknown
	Conflict bool // whether an "add" found an existing value
}

// hostTime returns CLOCK_MONOTONIC in nanoseconds. Unlike Go's monotonic
// readings, it can be compared across processes.
func hostTime() int64 {
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &now); err != nil {
		panic(err)
	}
	return now.Nano()
}

// TestHistoryProcess is not a real test. It is the child process of
// TestLinearizableProcesses. It reads and writes a linearizable cache, records
// each call in a history file, and shuts down when its standard input is
// closed.
func TestHistoryProcess(t *testing.T) {
	var number int
	var addrs, path string
	if _, err := fmt.Sscan(os.Getenv(historyProcessEnv), &number, &addrs, &path); err != nil {
		t.Skip("runs only as a child process")
	}
	peers := strings.Split(addrs, ",")
	n, err := peercache.Start(t.Context(), peercache.Config{
		Name: fmt.Sprint(number), Listen: peers[number], Join: peers, Consensus: consensus.New(consensus.Options{}),
		Insecure:          true,
		ReplicationFactor: 3, // The test kills two peers at once.
	})
	require.NoError(t, err)
	cache, err := peercache.New(n, "register", peercache.Options[string]{Consistency: peercache.Linearizable})
	require.NoError(t, err)
	file, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
			g := n.ConsensusStats()
			soon, cancel := context.WithTimeout(ctx, 10*time.Millisecond)
			ready := n.WaitReady(soon) == nil
			cancel()
			fmt.Printf("\nstatus %v %d %s", ready, len(n.Members()), g.Leader.Name)
			for _, m := range g.Voters {
				fmt.Print(" ", m.Name)
			}
			fmt.Println()
		}
	})
	wg.Go(func() {
		for id := 0; ctx.Err() == nil; id++ {
			time.Sleep(time.Duration(rand.Int64N(int64(2 * historyPace))))
			call := callRecord{
				ID:   id,
				Key:  rand.IntN(historyKeys),
				Kind: []string{"get", "get", "get", "set", "add", "delete"}[rand.IntN(6)],
				Time: hostTime(),
			}
			if call.Kind == "set" || call.Kind == "add" {
				call.Value = fmt.Sprint(os.Getpid(), "-", id)
			}
			writeRecord(file, &call)
			call.execute(t.Context(), cache)
			call.Time = hostTime()
			call.Ended = true
			writeRecord(file, &call)
		}
	})
	io.Copy(io.Discard, os.Stdin)
	stop()
	wg.Wait()
	require.NoError(t, n.Shutdown(context.Background()))
}

func writeRecord(file *os.File, call *callRecord) {
	line, err := json.Marshal(call)
	if err == nil {
		_, err = file.Write(append(line, '\n'))
	}
	if err != nil {
		panic(err)
	}
}

// execute performs the call and stores its outcome in c.
func (c *callRecord) execute(ctx context.Context, cache *peercache.Cache[string]) {
	ctx, cancel := context.WithTimeout(ctx, 6*time.Second)
	defer cancel()
	key := fmt.Sprint(c.Key)
	var err error
	switch c.Kind {
	case "get":
		if c.Value, err = cache.Get(ctx, key); errors.Is(err, peercache.ErrNotFound) {
			err = nil
		}
	case "set":
		err = cache.Set(ctx, key, c.Value)
	case "add":
		if err = cache.Set(ctx, key, c.Value, peercache.IfAbsent()); errors.Is(err, peercache.ErrConflict) {
			c.Conflict = true
			err = nil
		}
	case "delete":
		err = cache.Delete(ctx, key)
	}
	c.Failed = err != nil
}

// registerModel is the porcupine model of a single key. The state is the key's
// value, or "" if the key is absent. A call with an unknown outcome may take
// effect at any time after it started, including after all other calls.
var registerModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, _, output any) (bool, any) {
		has := state.(string)
		c := output.(callRecord)
		switch {
		case c.Kind == "get":
			return c.Value == has, has
		case c.Kind == "add" && c.Failed && has != "", c.Kind == "add" && c.Conflict:
			return has != "", has
		case c.Kind == "add" && has != "":
			return false, has
		default:
			return true, c.Value // The value is "" for a delete.
		}
	},
	DescribeOperation: func(_, output any) string { return fmt.Sprintf("%+v", output) },
}

// A historyPeer is a handle to a child process that runs TestHistoryProcess.
type historyPeer struct {
	number int
	cmd    *exec.Cmd
	in     io.Closer

	mu      sync.Mutex
	ready   bool     // guarded by mu
	members int      // guarded by mu
	voters  []string // the leader, followed by the voters; guarded by mu
}

func (p *historyPeer) status() (ready bool, members int, voters []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.ready, p.members, p.voters
}

func startHistoryPeer(t *testing.T, l *lan, dir string, number int) *historyPeer {
	p := &historyPeer{number: number, cmd: l.command(number, os.Args[0], "-test.run=^TestHistoryProcess$")}
	path := filepath.Join(dir, fmt.Sprintf("%d-%d", number, time.Now().UnixNano()))
	p.cmd.Env = append(
		os.Environ(),
		fmt.Sprintf("%s=%d %s %s", historyProcessEnv, number, strings.Join(l.addrs(7677), ","), path),
	)
	in, err := p.cmd.StdinPipe()
	require.NoError(t, err)
	out, err := p.cmd.StdoutPipe()
	require.NoError(t, err)
	p.in = in
	require.NoError(t, p.cmd.Start())
	t.Cleanup(func() { p.cmd.Process.Kill(); p.cmd.Wait() })
	go func() {
		for lines := bufio.NewScanner(out); lines.Scan(); {
			if words := strings.Fields(lines.Text()); len(words) > 3 && words[0] == "status" {
				p.mu.Lock()
				p.ready = words[1] == "true"
				p.voters = words[3:]
				fmt.Sscan(words[2], &p.members)
				p.mu.Unlock()
			}
		}
	}()
	return p
}

// TestLinearizableProcesses checks that the reads and writes of real processes
// are linearizable. While they run, it kills the leader and another voter
// together, pauses the leader, cuts links in one direction, performs a rolling
// restart, and scales the cluster up to twelve members and back to three.
func TestLinearizableProcesses(t *testing.T) {
	long.Process(t)
	dir := t.TempDir()
	lan := newLAN(t, historyPeers)
	peers := make(map[int]*historyPeer)
	start := func(numbers ...int) {
		for _, i := range numbers {
			peers[i] = startHistoryPeer(t, lan, dir, i)
		}
	}
	await := func(what string) {
		t.Helper()
		clustertest.Eventually(t, what, func() bool {
			for _, p := range peers {
				if ready, members, _ := p.status(); !ready || members != len(peers) {
					return false
				}
			}
			return true
		})
	}
	leave := func(number int) {
		peers[number].in.Close()
		peers[number].cmd.Wait()
		delete(peers, number)
	}
	start(0, 1, 2, 3, 4)
	await("five peers are ready")
	time.Sleep(3 * time.Second)

	_, _, voters := peers[0].status()
	// Kill the leader and one other voter, so that a majority survives.
	another := false
	for i, p := range peers {
		if isLeader := fmt.Sprint(i) == voters[0]; isLeader || !another {
			another = another || !isLeader
			require.NoError(t, p.cmd.Process.Kill())
			p.cmd.Wait()
			delete(peers, i)
		}
	}
	await("the survivors are ready after the leader is killed")
	for i := range 5 {
		if peers[i] == nil {
			start(i)
		}
	}
	await("five peers are ready again")

	for _, stopped := range []time.Duration{300 * time.Millisecond, 10 * time.Second} {
		_, _, voters := peers[0].status()
		for i, p := range peers {
			if fmt.Sprint(i) == voters[0] {
				require.NoError(t, p.cmd.Process.Signal(syscall.SIGSTOP))
				time.Sleep(stopped)
				require.NoError(t, p.cmd.Process.Signal(syscall.SIGCONT))
			}
		}
		time.Sleep(2 * time.Second)
		await("the paused peer is ready again")
	}

	for from, to := range map[int][]int{1: {2, 3}, 4: {0, 1, 2, 3}} {
		lan.cut(from, to...)
		time.Sleep(5 * time.Second)
		lan.heal(from, to...)
	}
	await("all peers are ready after the links heal")

	time.Sleep(time.Second)
	deployed := [2]int64{hostTime()}
	for i := range 5 {
		leave(i)
		start(i)
		await("the restarted peer is ready")
	}
	deployed[1] = hostTime()

	leave(4)
	leave(3)
	start(3, 4, 5, 6, 7, 8, 9, 10, 11)
	await("twelve peers are ready")
	time.Sleep(time.Second)
	for i := 11; i > 2; i-- {
		leave(i)
	}
	await("the remaining three peers are ready")
	time.Sleep(time.Second)
	for i := range 3 {
		leave(i)
	}
	checkHistories(t, dir, deployed)
}

// describeViolation formats the last calls that could be linearized and the
// first calls that could not.
func describeViolation(ops []porcupine.Operation, info porcupine.LinearizationInfo) string {
	var longest []int
	for _, orders := range info.PartialLinearizations() {
		for _, order := range orders {
			if len(order) > len(longest) {
				longest = order
			}
		}
	}
	var text strings.Builder
	line := func(mark string, i int) {
		c := ops[i].Output.(callRecord)
		fmt.Fprintf(
			&text,
			"%s process %d: %s %q from %d to %d, failed %v, conflict %v\n",
			mark,
			ops[i].ClientId,
			c.Kind,
			c.Value,
			ops[i].Call/1e6,
			ops[i].Return/1e6,
			c.Failed,
			c.Conflict,
		)
	}
	for _, i := range longest[max(len(longest)-8, 0):] {
		line("linearized", i)
	}
	var rest []int
	for i := range ops {
		if !slices.Contains(longest, i) {
			rest = append(rest, i)
		}
	}
	slices.SortFunc(rest, func(a, b int) int { return cmp.Compare(ops[a].Call, ops[b].Call) })
	for _, i := range rest[:min(len(rest), 12)] {
		line("not linearized", i)
	}
	return text.String()
}

// checkHistories reads the history files in dir and checks that each key's
// history is linearizable. It also checks that no call failed that started
// during the rolling restart, whose start and end times are in deployed.
func checkHistories(t *testing.T, dir string, deployed [2]int64) {
	files, err := filepath.Glob(filepath.Join(dir, "*"))
	require.NoError(t, err)
	calls := make([][]porcupine.Operation, historyKeys)
	kinds := make(map[string]int)
	failed := 0
	for client, path := range files {
		data, err := os.ReadFile(path)
		require.NoError(t, err)
		start := make(map[int]callRecord)
		add := func(c callRecord, end int64) {
			kinds[c.Kind]++
			if c.Failed {
				failed++
				if at := start[c.ID].Time; deployed[0] < at && at < deployed[1] {
					t.Errorf("a call failed during the rolling restart: %+v", c)
				}
			}
			if c.Kind == "get" && c.Failed {
				return
			}
			calls[c.Key] = append(
				calls[c.Key],
				porcupine.Operation{ClientId: client, Call: start[c.ID].Time, Output: c, Return: end},
			)
		}
		for line := range strings.Lines(string(data)) {
			var c callRecord
			if json.Unmarshal([]byte(line), &c) != nil {
				continue // The process was killed while writing this line.
			}
			if !c.Ended {
				start[c.ID] = c
				continue
			}
			end := c.Time
			if c.Failed {
				end = math.MaxInt64
			}
			add(c, end)
			delete(start, c.ID)
		}
		for _, c := range start { // These calls were in flight when the process was killed.
			c.Failed = true
			add(c, math.MaxInt64)
		}
	}
	t.Logf("%v calls, %d with unknown outcome", kinds, failed)
	for key, ops := range calls {
		result, info := porcupine.CheckOperationsVerbose(registerModel, ops, time.Minute)
		if result != porcupine.Ok {
			t.Errorf("key %d, %d calls: %s:\n%s", key, len(ops), result, describeViolation(ops, info))
		}
	}
}
