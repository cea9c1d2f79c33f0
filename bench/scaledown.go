package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	scaleDownSurvivors = 3
	// scaleDownPoll is the time between two counts of the survivors' sessions.
	scaleDownPoll = 100 * time.Millisecond
	// scaleDownBytesPerRow is the cluster's memory divided by the number of
	// rows that it loads. Two copies of all rows do not fit.
	scaleDownBytesPerRow = 400
)

// ScaleDownSettings selects the measurements of the scaledown section.
type ScaleDownSettings struct {
	MiB []int // values of Config.MaxBytes; empty for the default sizes
}

func (s *ScaleDownSettings) register(flags *flag.FlagSet) {
	flags.Var(&listFlag{add: func(word string) error {
		n, err := strconv.Atoi(word)
		if err != nil || n < 8 {
			return fmt.Errorf("%q is not a size of at least 8", word)
		}
		s.MiB = append(s.MiB, n)
		return nil
	}}, "scaledown-mib", "comma-separated `sizes` of a member in the scaledown section, in MiB (default 64,256)")
}

// scaleDownSizes returns the sizes of a member to measure, in MiB.
func scaleDownSizes(set Settings) []int {
	switch {
	case set.Quick:
		return []int{2}
	case len(set.ScaleDown.MiB) > 0:
		return set.ScaleDown.MiB
	}
	return []int{64, 256}
}

// scaleDownSection measures the handoff when most members of a full cluster
// leave at once.
func scaleDownSection() *Section {
	return &Section{
		Name:  "scaledown",
		Title: "Scale-down",
		Text: "Ten processes are full of 400-byte rows, and have 2,000 sessions within `MinBytes`. Seven " +
			"call `Shutdown` at once. CPU time and bytes are the mean of the three survivors. All " +
			"processes share the machine's cores, so the elapsed times are longer than on separate hosts.",
		Contenders: []string{"peercache"},
		Columns: []Column{
			{Figure: "cpu", Heading: "CPU time of a survivor, s", Digits: 1, NoRatio: true},
			{Figure: "received", Heading: "received by a survivor, MB", NoRatio: true},
			{Figure: "sessions", Heading: "until sessions have two copies, s", Digits: 1, NoRatio: true},
			{Figure: "shutdown", Heading: "slowest Shutdown, s", Digits: 1, NoRatio: true},
			{Figure: "failed", Heading: "failed Shutdowns", NoRatio: true},
			{Figure: "lost", Heading: "lost sessions", NoRatio: true},
		},
		DefaultRounds: 1,
		Tables:        scaleDownTables,
		Measure:       measureScaleDown,
		Serve:         serveScaleDownMember,
	}
}

func scaleDownFigure(mib int, figure string) string { return fmt.Sprintf("%d MiB: %s", mib, figure) }

// scaleDownTables returns one table, with a row for each size.
func scaleDownTables(r *Result) [][][]string {
	rows := [][]string{{""}}
	for _, col := range r.Section.Columns {
		rows[0] = append(rows[0], col.Heading)
	}
	for _, mib := range scaleDownSizes(r.Settings) {
		row := []string{displayName(fmt.Sprintf("peercache, %d MiB", mib))}
		for _, col := range r.Section.Columns {
			col.Figure = scaleDownFigure(mib, col.Figure)
			row = append(row, r.cell("peercache", col))
		}
		rows = append(rows, row)
	}
	return [][][]string{rows}
}

func measureScaleDown(_ string, set Settings) (Figures, error) {
	all := make(Figures)
	for _, mib := range scaleDownSizes(set) {
		config := scaleDownConfig{Members: 10, MaxBytes: int64(mib) << 20, Sessions: 2000}
		if set.Quick {
			config.Members = scaleDownSurvivors + 1
			config.Sessions = 200
		}
		f, err := runScaleDown(config, set.Verbose)
		if err != nil {
			return nil, fmt.Errorf("%d MiB: %w", mib, err)
		}
		for figure, value := range f {
			all[scaleDownFigure(mib, figure)] = value
		}
	}
	return all, nil
}

// runScaleDown starts a cluster, fills it, and measures one scale-down.
func runScaleDown(config scaleDownConfig, verbose bool) (f Figures, err error) {
	var members fleet
	defer func() { err = errors.Join(err, members.stop()) }()
	for range config.Members {
		member, err := startServer("scaledown", "peercache", nil)
		if err != nil {
			return nil, err
		}
		members = append(members, member)
		config.Addrs = append(config.Addrs, member.readyLine)
	}
	arg, err := json.Marshal(config)
	if err != nil {
		return nil, err
	}
	start := time.Now()
	if _, err := scaleDownCommand(members, "start "+string(arg)); err != nil {
		return nil, err
	}
	if _, err := awaitTransfers(members); err != nil {
		return nil, err
	}
	for _, command := range []string{"write", "load", "read"} {
		if _, err := scaleDownCommand(members, command); err != nil {
			return nil, err
		}
	}
	before, err := awaitTransfers(members)
	if err != nil {
		return nil, err
	}
	if verbose {
		fmt.Fprintf(os.Stderr, "loaded %d rows in %v; first member: %+v\n", config.rows(), time.Since(start), before[0])
	}
	if slices.ContainsFunc(before, func(r scaleDownReply) bool { return r.Evictions == 0 }) {
		return nil, errors.New("a member is not full")
	}

	survivors := members[:scaleDownSurvivors]
	shutdowns, counts, err := shutDownMembers(members[scaleDownSurvivors:], survivors)
	if err != nil {
		return nil, err
	}
	after, err := awaitTransfers(survivors)
	if err != nil {
		return nil, err
	}
	checks, err := scaleDownCommand(survivors, "check")
	if err != nil {
		return nil, err
	}
	if verbose {
		fmt.Fprintf(os.Stderr, "first survivor: %+v\n", after[0])
		printSessionCounts(counts)
	}

	f = Figures{"failed": 0, "lost": float64(checks[0].LostSessions)}
	for i := range survivors {
		f["cpu"] += (after[i].CPU - before[i].CPU).Seconds() / scaleDownSurvivors
		f["received"] += float64(after[i].SyncBytes-before[i].SyncBytes) / 1e6 / scaleDownSurvivors
	}
	for _, r := range shutdowns {
		f["shutdown"] = max(f["shutdown"], r.ShutdownTime.Seconds())
		if r.ShutdownError != "" {
			f["failed"]++
			fmt.Fprintln(os.Stderr, r.ShutdownError)
		}
	}
	if elapsed, ok := timeOfTwoCopies(counts, checks); ok {
		f["sessions"] = elapsed.Seconds()
	}
	return f, nil
}

// A sessionCount holds the survivors' replies to one "count" command.
type sessionCount struct {
	elapsed   time.Duration // since the calls of Shutdown
	survivors []scaleDownReply
}

// shutDownMembers calls Shutdown on all leaving members at once, and returns
// their replies. It counts the survivors' sessions until the last call has
// returned.
func shutDownMembers(leaving, survivors fleet) (shutdowns []scaleDownReply, counts []sessionCount, err error) {
	start := time.Now()
	done := make(chan struct{})
	var g errgroup.Group
	g.Go(func() (err error) {
		defer close(done)
		shutdowns, err = scaleDownCommand(leaving, "shutdown")
		return err
	})
	g.Go(func() error {
		for last := false; !last; {
			select {
			case <-done:
				last = true
			case <-time.After(scaleDownPoll):
			}
			replies, err := scaleDownCommand(survivors, "count")
			if err != nil {
				return err
			}
			counts = append(counts, sessionCount{time.Since(start), replies})
		}
		return nil
	})
	err = g.Wait()
	return shutdowns, counts, err
}

// printSessionCounts prints each change of the number of session copies on the
// survivors.
func printSessionCounts(counts []sessionCount) {
	var previous int64
	for _, count := range counts {
		var copies int64
		for _, r := range count.survivors {
			copies += r.StoredSessions
		}
		if copies != previous {
			fmt.Fprintf(os.Stderr, "%.1f s: %d copies of sessions\n", count.elapsed.Seconds(), copies)
		}
		previous = copies
	}
}

// timeOfTwoCopies returns the time of the first count in which each survivor
// stored as many sessions as it owns in the end. It reports false if there is
// no such count.
func timeOfTwoCopies(counts []sessionCount, checks []scaleDownReply) (time.Duration, bool) {
	for _, count := range counts {
		if slices.EqualFunc(count.survivors, checks, func(counted, checked scaleDownReply) bool {
			return counted.StoredSessions >= checked.OwnedSessions
		}) {
			return count.elapsed, true
		}
	}
	return 0, false
}

// awaitTransfers waits until the members agree on the routing table, have
// synced their shards, and have received no transfer for a second. It returns
// their replies to the last "usage" command.
func awaitTransfers(members fleet) ([]scaleDownReply, error) {
	var previous []scaleDownReply
	for start := time.Now(); time.Since(start) < 5*time.Minute; time.Sleep(time.Second) {
		current, err := scaleDownCommand(members, "usage")
		if err != nil {
			return nil, err
		}
		if slices.EqualFunc(previous, current, func(p, c scaleDownReply) bool {
			return c.Members == len(members) && c.Digest == current[0].Digest && c.Synced && c.SyncBytes == p.SyncBytes
		}) {
			return current, nil
		}
		previous = current
	}
	return nil, fmt.Errorf("shard transfers have not ended: %+v", previous)
}

// scaleDownCommand sends a command to all members concurrently and returns
// their replies.
func scaleDownCommand(members fleet, command string) ([]scaleDownReply, error) {
	return requestAll[scaleDownReply](members, command)
}
