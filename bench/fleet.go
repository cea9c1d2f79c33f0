package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache"
)

const (
	fleetKeys = 1000
	// fleetCallInterval is the time between the calls of each member.
	fleetCallInterval = 100 * time.Millisecond
	// fleetAgreementLimit is how long a measurement waits for the members to
	// agree on a routing table.
	fleetAgreementLimit = time.Minute
)

// fleetSection measures how the cost of membership grows with the number of
// processes, and how a large cluster recovers from mass failures.
func fleetSection() *Section {
	s := &Section{
		Name:  "fleet",
		Title: "Many members",
		Text: "Processes on one machine start at once, idle, are starved of CPU for 10 s and suspended for " +
			"10 s, and 30% of them are then killed. A time runs until all members agree on the routing " +
			"table; 60 s means never.",
		Columns: []Column{
			{Figure: "start", Heading: "start, s", Digits: 1, NoRatio: true},
			{Figure: "start cpu", Heading: "CPU per member for the start, ms", NoRatio: true},
			{Figure: "deaths", Heading: "false deaths", NoRatio: true},
			{Figure: "idle cpu", Heading: "idle CPU per member, % of a core", Digits: 2, NoRatio: true},
			{Figure: "sockets", Heading: "idle sockets", NoRatio: true},
			{Figure: "goroutines", Heading: "idle goroutines", NoRatio: true},
			{Figure: "starved", Heading: "recovery from starvation, s", Digits: 1, NoRatio: true},
			{Figure: "suspended", Heading: "recovery from suspension, s", Digits: 1, NoRatio: true},
			{Figure: "killed", Heading: "recovery from kills, s", Digits: 1, NoRatio: true},
			{Figure: "failed", Heading: "failed calls", NoRatio: true},
		},
		Rounds:  3,
		Measure: measureFleet,
		Serve:   serveFleetMember,
	}
	for _, members := range []int{3, 20, 35, 50, 100} {
		s.Contenders = append(s.Contenders, fmt.Sprintf("peercache, %d members", members))
	}
	return s
}

func measureFleet(contender string, set Settings) (f Figures, err error) {
	var size int
	if _, err := fmt.Sscanf(contender, "peercache, %d members", &size); err != nil {
		return nil, err
	}
	phase := 10 * time.Second
	if set.Quick {
		size = 3
		phase = 100 * time.Millisecond
	}
	var members fleet
	defer func() { err = errors.Join(err, members.stop()) }()
	var seeds []string
	for range size {
		member, err := startServer("fleet", contender, nil)
		if err != nil {
			return nil, err
		}
		members = append(members, member)
		seeds = append(seeds, member.readyLine)
	}

	f = make(Figures)
	// step records how long the members take to agree after an event, and reports
	// whether they did.
	step := func(figure string, members fleet, event func() error) (agreed bool) {
		if err = event(); err != nil {
			return false
		}
		var took time.Duration
		took, err = members.awaitAgreement()
		f[figure] = took.Seconds()
		if set.Verbose {
			total, _ := members.total()
			fmt.Fprintf(os.Stderr, "%s: %s: %v, totals so far: %+v\n", contender, figure, took, total)
		}
		return err == nil && took < fleetAgreementLimit
	}
	agreed := step("start", members, func() error { return members.send("start " + strings.Join(seeds, " ")) })
	if err != nil {
		return nil, err
	}
	// The start includes the work that members do just after they agree.
	time.Sleep(phase / 5)
	started, err := members.total()
	f["start cpu"] = started.CPU.Seconds() * 1000 / float64(size)
	f["deaths"] = float64(started.Deaths)
	if err != nil || !agreed {
		return f, err
	}
	if err := members.measureIdle(f, phase); err != nil {
		return nil, err
	}
	if stopSignal != nil {
		if !step("starved", members, func() error { return members.throttle(phase, phase/20, phase/1000) }) ||
			!step("suspended", members, func() error { return members.throttle(phase, phase, 0) }) {
			return f, err
		}
	}
	if err := members.send("call"); err != nil {
		return nil, err
	}
	time.Sleep(phase / 2)
	victims := members[:size*3/10]
	survivors := members[size*3/10:]
	step("killed", survivors, func() error {
		for _, victim := range victims {
			victim.kill()
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	time.Sleep(phase / 2) // Let slow calls finish or time out.
	total, err := survivors.total()
	f["failed"] = float64(total.Failed)
	return f, err
}

// A fleet is a set of processes that run serveFleetMember or
// serveScaleDownMember.
type fleet []*server

// A memberStatus is a member's reply to the "view" or "usage" command.
type memberStatus struct {
	Members, Active int
	Digest          uint64
	CPU             time.Duration
	Sockets         int
	Goroutines      int
	Deaths          int64 // members that were removed from this member's view
	Warnings        int64
	Failed          int64 // failed calls
}

// send writes a command that has no reply to all members.
func (f fleet) send(command string) error {
	for _, member := range f {
		if _, err := fmt.Fprintln(member.stdin, command); err != nil {
			return err
		}
	}
	return nil
}

// statuses returns the members' replies to the "view" or "usage" command.
func (f fleet) statuses(command string) ([]memberStatus, error) {
	return requestAll[memberStatus](f, command)
}

// requestAll sends a command to all members concurrently and decodes their
// replies, which are JSON.
func requestAll[Reply any](f fleet, command string) ([]Reply, error) {
	replies := make([]Reply, len(f))
	var g errgroup.Group
	for i, member := range f {
		g.Go(func() error {
			reply, err := member.request(command)
			if err != nil {
				return err
			}
			return json.Unmarshal([]byte(reply), &replies[i])
		})
	}
	return replies, g.Wait()
}

// total returns the sum of the members' counters.
func (f fleet) total() (sum memberStatus, err error) {
	statuses, err := f.statuses("usage")
	for _, s := range statuses {
		sum.CPU += s.CPU
		sum.Sockets += s.Sockets
		sum.Goroutines += s.Goroutines
		sum.Deaths += s.Deaths
		sum.Warnings += s.Warnings
		sum.Failed += s.Failed
	}
	return sum, err
}

// awaitAgreement returns the time until every member lists exactly the members
// of f as active and all have the same routing table. It gives up after
// fleetAgreementLimit.
func (f fleet) awaitAgreement() (time.Duration, error) {
	agree := func(sample fleet) (bool, error) {
		statuses, err := sample.statuses("view")
		return !slices.ContainsFunc(statuses, func(s memberStatus) bool {
			return s.Members != len(f) || s.Active != len(f) || s.Digest != statuses[0].Digest
		}), err
	}
	for start := time.Now(); time.Since(start) < fleetAgreementLimit; time.Sleep(50 * time.Millisecond) {
		// Query a few members first, so that polling adds little load.
		agreed, err := agree(f[:min(len(f), 3)])
		if agreed && err == nil {
			agreed, err = agree(f)
		}
		if agreed || err != nil {
			return time.Since(start), err
		}
	}
	return fleetAgreementLimit, nil
}

// measureIdle lets the members settle for the duration d, and then records
// their use of resources during another period of that length.
func (f fleet) measureIdle(figures Figures, d time.Duration) error {
	time.Sleep(d)
	before, err := f.total()
	if err != nil {
		return err
	}
	start := time.Now()
	time.Sleep(d)
	after, err := f.total()
	size := float64(len(f))
	figures["idle cpu"] = 100 * float64(after.CPU-before.CPU) / float64(time.Since(start)) / size
	figures["sockets"] = float64(after.Sockets) / size
	figures["goroutines"] = float64(after.Goroutines) / size
	return err
}

// throttle simulates a CPU quota. In every period, it lets the members run for
// the duration running and suspends them for the rest. It returns after the
// given total time, with the members running.
func (f fleet) throttle(total, period, running time.Duration) error {
	signal := func(signal os.Signal) (err error) {
		for _, member := range f {
			err = errors.Join(err, member.cmd.Process.Signal(signal))
		}
		return err
	}
	for start := time.Now(); time.Since(start) < total; time.Sleep(running) {
		err := signal(stopSignal)
		time.Sleep(period - running)
		if err := errors.Join(err, signal(continueSignal)); err != nil {
			return err
		}
	}
	return nil
}

func (f fleet) stop() (err error) {
	for _, member := range f {
		member.kill()
	}
	for _, member := range f {
		err = errors.Join(err, member.stop())
	}
	return err
}

// A fleetMember is the state of a process that runs serveFleetMember.
type fleetMember struct {
	node                     *peercache.Node
	cache                    *peercache.Cache[string]
	deaths, warnings, failed atomic.Int64
}

// serveFleetMember prints its listen address and then executes the commands on
// its standard input.
func serveFleetMember(string, []string) error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	fmt.Println(listener.Addr())
	var m fleetMember
	out := json.NewEncoder(os.Stdout)
	for in := bufio.NewScanner(os.Stdin); err == nil && in.Scan(); {
		switch args := strings.Fields(in.Text()); args[0] {
		case "start":
			err = m.start(listener, args[1:])
		case "call":
			go m.makeCalls()
		case "view":
			err = out.Encode(memberStatus{
				Members: len(m.node.Members()),
				Active:  len(activeMembers(m.node)),
				Digest:  m.node.Stats().TableDigest,
			})
		case "usage":
			cpu, _ := processTime()
			err = out.Encode(memberStatus{
				CPU: cpu, Sockets: countSockets(), Goroutines: runtime.NumGoroutine(),
				Deaths: m.deaths.Load(), Warnings: m.warnings.Load(), Failed: m.failed.Load(),
			})
		}
	}
	return err
}

func (m *fleetMember) start(listener net.Listener, seeds []string) (err error) {
	m.node, err = peercache.Start(context.Background(), peercache.Config{
		Listener: listener,
		Join:     seeds,
		Secret:   peerSecret,
		Logger:   slog.New(slog.NewTextHandler(lineCounter{&m.warnings}, &slog.HandlerOptions{Level: slog.LevelWarn})),
		Events:   &peercache.Events{MemberLeft: func(peercache.Member) { m.deaths.Add(1) }},
	})
	if err != nil {
		return err
	}
	// A service waits for readiness, which is part of the cost of a start.
	go func() { _ = m.node.WaitReady(context.Background()) }()
	m.cache, err = peercache.New(m.node, "bench", peercache.Options[string]{
		Load: func(_ context.Context, key string) (string, error) { return key, nil },
	})
	return err
}

// makeCalls reads and writes random keys until the process exits.
func (m *fleetMember) makeCalls() {
	for range time.Tick(fleetCallInterval) {
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			defer cancel()
			var err error
			key := strconv.Itoa(rand.N(fleetKeys))
			if rand.N(10) == 0 {
				err = m.cache.Set(ctx, key, key)
			} else {
				_, err = m.cache.Get(ctx, key)
			}
			if err != nil {
				m.failed.Add(1)
				fmt.Fprintln(os.Stderr, err)
			}
		}()
	}
}

// A lineCounter is a log destination that only counts the records.
type lineCounter struct{ count *atomic.Int64 }

func (c lineCounter) Write(record []byte) (int, error) {
	c.count.Add(1)
	return len(record), nil
}

// countSockets returns the number of sockets that this process has open, or 0
// on a system without /proc.
func countSockets() (count int) {
	files, _ := os.ReadDir("/proc/self/fd")
	for _, file := range files {
		if target, _ := os.Readlink("/proc/self/fd/" + file.Name()); strings.HasPrefix(target, "socket:") {
			count++
		}
	}
	return count
}
