//go:build unix

// Chaos shows how a cluster behaves when its processes crash, hang and restart.
//
// It starts five peers as child processes, all of which read and write a shared
// cache continuously. It then kills one peer with SIGKILL, pauses one for up to
// ten seconds, performs a rolling restart, kills two peers at once, and adds
// three more. Every second it prints the number of members that each peer sees,
// along with request counts, failures, latencies and reloads. At the end it
// checks that no request failed, no key was loaded twice, no acknowledged write
// was lost, and no read was stale. The exit status is 0 if all checks pass.
//
// A full run takes about 90 seconds. The -short flag selects a reduced scenario
// that takes a few seconds. The -linearizable flag uses Linearizable caches;
// that run takes four minutes, because the Raft group needs time to replace a
// dead voter before the next failure.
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
	if chaos.IsPeer() {
		if err := chaos.RunPeer(); err != nil {
			fmt.Fprintln(os.Stderr, "chaos: peer:", err)
			os.Exit(1)
		}
		return
	}
	short := flag.Bool("short", false, "run a reduced scenario that takes a few seconds")
	linearizable := flag.Bool("linearizable", false, "use Linearizable caches")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, *short, *linearizable); err != nil {
		fmt.Fprintln(os.Stderr, "chaos:", err)
		os.Exit(1)
	}
}

// run runs the scenario and prints the results. It returns an error if a
// guarantee was violated.
func run(ctx context.Context, short, linearizable bool) error {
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
	fmt.Println("All checks passed.")
	return nil
}
