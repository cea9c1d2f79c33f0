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
package main

import (
	"context"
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
	short := flag.Bool("short", false, "inject fewer faults in the chaos part")
	linearizable := flag.Bool("linearizable", false, "use Linearizable caches in the chaos part")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	var err error
	switch *part {
	case "basics":
		err = runBasics(ctx)
	case "chaos":
		err = runChaos(ctx, *short, *linearizable)
	case "all":
		if err = runBasics(ctx); err == nil {
			fmt.Print("\nNow five processes read and write while they are killed, paused and restarted.\n\n")
			err = runChaos(ctx, *short, *linearizable)
		}
	default:
		err = fmt.Errorf("unknown part %q; want basics, chaos or all", *part)
	}
	if err == nil {
		fmt.Println("All checks passed.")
	}
	return err
}

// runChaos runs the scenario and prints the results. It returns an error if a
// guarantee was violated.
func runChaos(ctx context.Context, short, linearizable bool) error {
	dir, err := os.MkdirTemp("", "peercache-chaos-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	report, err := chaos.Run(ctx, chaos.Options{
		Dir:          dir,
		Out:          os.Stdout,
		Errors:       os.Stderr,
		Short:        short,
		Linearizable: linearizable,
	})
	if err != nil {
		return err
	}
	fmt.Println()
	for _, p := range report.Phases {
		fmt.Printf("%-18s converged after %v\n", p.Name, p.Convergence.Round(time.Millisecond))
	}
	fmt.Printf("\n%d Gets (slowest %v); %d Sets and Deletes (slowest %v)\n",
		report.Gets, report.SlowestGet, report.Sets, report.SlowestSet)
	if report.FailedAfterResume > 0 {
		fmt.Printf("%d calls failed on a peer just after it resumed from SIGSTOP\n",
			report.FailedAfterResume)
	}
	if violations := report.Violations(); len(violations) > 0 {
		return fmt.Errorf("guarantees violated: %s", strings.Join(violations, "; "))
	}
	return nil
}
