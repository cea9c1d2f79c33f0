package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/peercache/peercache/report"
)

// resetConsensus lists the missing voters. With -yes, it
// then declares the unreachable members dead.
func resetConsensus(ctx context.Context, t *tool, args []string) error {
	f := t.clusterFlags()
	f.Lookup("join").Usage += " (default 127.0.0.1:7600)"
	f.DurationVar(&t.timeout, "timeout", time.Minute, "timeout for the whole command")
	confirmed := f.Bool("yes", false,
		"confirm that the unreachable members are dead; without it, nothing is changed")
	if _, err := t.parse(f, args, 0, 0); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, t.timeout)
	defer cancel()
	// Do not wait for readiness, because the cluster is probably unhealthy.
	node, err := t.connect(ctx)
	if err != nil {
		return err
	}
	defer node.Close()
	r := node.Report(ctx, report.Options{})
	if !slices.ContainsFunc(r.Members, func(m report.Member) bool { return m.PartInGroup() != "" }) {
		return errors.New("no reachable member has a linearizable cache")
	}
	if err := t.show(nil, func(w io.Writer) { printGroup(w, r) }); err != nil {
		return err
	}
	if !*confirmed {
		return usage("nothing was changed; if the unreachable members are dead, repeat the command with -yes " +
			"(a reset may lose writes, and locks may be granted twice if those members are still running)")
	}
	if err := node.ResetConsensus(ctx); err != nil {
		return err
	}
	fmt.Fprintln(t.out, "The consensus group has been reset.")
	return nil
}

// printGroup prints the members of the consensus group that responded, and the
// voters that they are waiting for.
func printGroup(w io.Writer, r *report.Cluster) {
	var missing []string
	for _, m := range r.Members {
		if role := m.PartInGroup(); role != "" {
			fmt.Fprintf(w, "Reachable: %s (%s), %s\n", m.Name, m.Addr, role)
			missing = append(missing, m.Node.Group.Missing...)
		}
	}
	slices.Sort(missing)
	for _, voter := range slices.Compact(missing) {
		fmt.Fprintf(w, "Missing voter: %s\n", voter)
	}
}
