//go:build unix

// Tour demonstrates and checks the guarantees of peercache, in two parts. The
// exit status is 0 if all checks pass. For code to copy, see examples/quickstart.
//
// In the part "basics", three peers in this process cache the output of go doc.
// Each page is loaded once, hot pages are served from each peer's own memory, and
// all peers see a Set or Delete as soon as it returns.
//
// In the part "chaos", five child processes read and write continuously. The tour
// kills one with SIGKILL, pauses one for up to ten seconds, performs a rolling
// restart, kills two at once, and adds three more. Every second it prints the
// number of members that each peer sees, along with request counts, failures,
// latencies and reloads. At the end it checks that no request failed, no key was
// loaded twice, no acknowledged write was lost, and no read was stale.
//
// The -part flag runs only one part. The chaos part takes about 90 seconds, and
// -short reduces it. With -linearizable, its writes go to a Linearizable cache.
// With -hot, the processes read and write a few keys at a high rate, and run two
// releases that cannot decode some of each other's values.
//
// With -soak=1h, the chaos part looks for leaks instead of injecting the faults
// above. The processes fill their memory, and use sessions, counters, locks and
// tags. They also make batch calls, and keep loading changed and absent rows; the
// results are checked for staleness. Two processes stay up, and one of the other
// three is replaced every minute, alternately after a shutdown and after SIGKILL.
// Each key has two copies, and the run fails if a session or an increment is lost.
//
// Every three minutes, one process has a CPU spike of 30 seconds, which must delay
// that process, and no other, by over two seconds. Its own calls may fail meanwhile,
// but their results are still checked. Just as often, one process is stopped with
// SIGSTOP for 0.7 to 20 seconds. During half of the spikes and stops, a sixth
// process starts. A kill or a stop waits until the cluster has recovered from the
// previous fault, and every shard has two copies again.
//
// A soak run of at least 40 minutes also fails if memory, goroutines or sockets
// keep growing. Such a run takes about six extra minutes, because it first fills
// the nodes' records of past members, keys and tags to their size limits. A soak
// run requires Linux and 2.5 GB of memory.
//
// If the chaos part fails, it keeps the logs of all processes and prints their
// directory. They include the history of each key, and the views of each process.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/peercache/peercache/internal/testing/chaos"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "tour:", err)
		os.Exit(1)
	}
}

func run() error {
	if chaos.IsPeer() {
		return chaos.RunPeer()
	}
	part := flag.String("part", "all", "part to run: basics, chaos or all")
	options := chaos.Options{Out: os.Stdout, Errors: os.Stderr}
	flag.BoolVar(&options.Short, "short", false, "inject fewer faults in the chaos part")
	flag.BoolVar(&options.Linearizable, "linearizable", false, "use Linearizable caches in the chaos part")
	flag.BoolVar(&options.Hot, "hot", false, "use a few hot keys and two releases in the chaos part")
	flag.DurationVar(&options.Soak, "soak", 0, "make the chaos part a soak run of this `duration`")
	chart := flag.String("chart", "", "plot the resource usage of the soak run in this SVG `file`")
	flag.Parse()
	wantsSoak := options.Soak != 0 || *chart != ""
	canSoak := options.Soak >= time.Second && !options.Short && *part == "chaos"
	if wantsSoak && !canSoak {
		return errors.New("a soak run requires -part=chaos and a -soak of at least 1s, and excludes -short")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	var err error
	switch *part {
	case "basics":
		err = runBasics(ctx)
	case "chaos":
		err = runChaos(ctx, options, *chart)
	case "all":
		if err = runBasics(ctx); err == nil {
			fmt.Print("\nNow five processes read and write while they are killed, paused and restarted.\n\n")
			err = runChaos(ctx, options, *chart)
		}
	default:
		err = fmt.Errorf("unknown part %q; want basics, chaos or all", *part)
	}
	if err == nil {
		fmt.Println("All checks passed.")
	}
	return err
}

// runChaos runs the chaos part in a temporary directory, which it keeps if the run fails.
func runChaos(ctx context.Context, options chaos.Options, chart string) error {
	dir, err := os.MkdirTemp("", "peercache-chaos-")
	if err != nil {
		return err
	}
	options.Dir = dir
	if err := runScenario(ctx, options, chart); err != nil {
		fmt.Printf("\nThe logs are in %s. This command prints the history of a key:\n", dir)
		fmt.Printf("  grep -h ' key=KEY ' %s/*.log | sort\n", dir)
		return err
	}
	return os.RemoveAll(dir)
}

// runScenario runs the scenario and prints the results. It returns an error if a
// guarantee was violated.
func runScenario(ctx context.Context, options chaos.Options, chart string) error {
	report, err := chaos.Run(ctx, options)
	if err != nil {
		return err
	}
	fmt.Println()
	for _, p := range report.Phases {
		fmt.Printf("%-22s converged after %v\n", p.Name, p.Convergence.Round(time.Millisecond))
	}
	fmt.Printf("\n%d Gets (slowest %v); %d Sets and Deletes (slowest %v)\n",
		report.Gets, report.SlowestGet, report.Sets, report.SlowestSet)
	if report.FailedAfterResume > 0 {
		fmt.Printf("%d calls failed on a peer just after it resumed from SIGSTOP\n",
			report.FailedAfterResume)
	}
	if options.Soak > 0 {
		fmt.Printf("%d calls for batch reads, pages, rows, tags, sessions, counters and locks\n\n", report.Calls)
		fmt.Println(report.Coverage)
		report.Usage.PrintTable(os.Stdout)
		if options.Soak < chaos.MinGrowthCheck {
			fmt.Printf("\nGrowth was not checked, because the run was shorter than %v.\n", chaos.MinGrowthCheck)
		}
	}
	if chart != "" {
		if err := os.WriteFile(chart, report.Usage.Chart(), 0o666); err != nil {
			return err
		}
	}
	if violations := report.Violations(); len(violations) > 0 {
		return fmt.Errorf("guarantees violated: %s", strings.Join(violations, "; "))
	}
	return nil
}
