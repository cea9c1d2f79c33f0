// Peercache is a standalone cache server and a command-line client for
// inspecting a running cluster.
//
//	export PEERCACHE_SECRET=$(openssl rand -hex 32) # use the same value on every host
//	peercache serve -listen :7600 -front 127.0.0.1:11211 -join cache.default.svc:7600
//	peercache status -join 10.0.0.1:7600
//	peercache get -join 10.0.0.1:7600 user:42
//
// Run "peercache help" for a list of commands and "peercache help COMMAND" for
// a command's flags. The exit status is 0 on success, 1 if the command failed
// or the key was not found, and 2 for a usage error.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"strings"
	"syscall"

	"github.com/peercache/peercache/internal/model/protocol"
)

// A command is a subcommand of the peercache program.
type command struct {
	name  string
	args  string // synopsis of the positional arguments
	about string
	run   func(ctx context.Context, t *tool, args []string) error
}

// commands returns all subcommands, in the order in which help lists them.
func commands() []command {
	return []command{
		{"serve", "", "run a cluster member that serves memcached, Redis and HTTP clients", serve},
		{"status", "", "show the status of members and caches", showMembers},
		{"top", "", "show the status, refreshed periodically", top},
		{"get", "KEY", "print the value of a key", get},
		{"set", "KEY VALUE", "set a key; if VALUE is -, read it from standard input", set},
		{"delete", "KEY...", "delete keys", remove},
		{"touch", "KEY TTL", "set a key's TTL, such as 90s; 0 means no expiry", touch},
		{"owners", "KEY", "list the members that own a key of an Available cache", owners},
		{"keys", "[PATTERN]", "list the keys in a cache; PATTERN is a glob as in Redis", keys},
		{"flush", "", "delete all keys in a cache", flush},
		{"backup", "", "write a snapshot of the cluster to a file", backup},
		{"restore", "FILE", "restore a snapshot, keeping newer data; - reads standard input", restore},
		{"verify", "FILE", "check a snapshot's integrity and print a summary", verify},
		{"cat", "FILE", "list the keys in a snapshot with their sizes and expiry times", cat},
		{"reset-consensus", "", "declare unreachable members dead to recover linearizable caches", resetConsensus},
		{"version", "", "print the version of this program and of its peer protocol", version},
	}
}

// A usageError reports an invalid command line. It results in exit status 2.
type usageError struct{ text string }

func (e *usageError) Error() string { return e.text }

func usage(format string, args ...any) error { return &usageError{fmt.Sprintf(format, args...)} }

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	os.Exit(run(ctx, os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}

// run executes the command line in args and returns the exit status.
func run(ctx context.Context, args []string, in io.Reader, out, errs io.Writer) int {
	err := dispatch(ctx, &tool{in: in, out: out, errs: errs}, args)
	var usageErr *usageError
	switch {
	case err == nil:
		return 0
	case errors.Is(err, flag.ErrHelp):
		return 0
	case errors.As(err, &usageErr):
		fmt.Fprintf(errs, "peercache: %s\n", escapeControls(err.Error()))
		return 2
	default:
		fmt.Fprintf(errs, "peercache: %s\n", escapeControls(strings.TrimPrefix(err.Error(), "peercache: ")))
		return 1
	}
}

func dispatch(ctx context.Context, t *tool, args []string) error {
	if len(args) == 0 {
		help(t.errs)
		return usage("no command specified")
	}
	name := args[0]
	args = args[1:]
	if name == "help" || name == "-h" || name == "-help" || name == "--help" {
		if len(args) == 0 {
			help(t.out)
			return nil
		}
		name = args[0]
		args = []string{"-h"}
	}
	for _, c := range commands() {
		if c.name == name {
			t.command = c
			return c.run(ctx, t, args)
		}
	}
	return usage("unknown command %q; run 'peercache help' for usage", name)
}

func help(w io.Writer) {
	fmt.Fprint(w, "usage: peercache COMMAND [FLAGS] [ARGUMENTS]\n\n")
	for _, c := range commands() {
		fmt.Fprintf(w, "  %-15s %-10s %s\n", c.name, c.args, c.about)
	}
	fmt.Fprint(w, "\nRun 'peercache help COMMAND' to list a command's flags.\n")
}

func version(_ context.Context, t *tool, args []string) error {
	if _, err := t.parse(t.newFlags(), args, 0, 0); err != nil {
		return err
	}
	release := "(devel)"
	if info, ok := debug.ReadBuildInfo(); ok && info.Main.Version != "" {
		release = info.Main.Version
	}
	_, err := fmt.Fprintf(t.out, "peercache %s, protocol %d (oldest supported: %d), %s\n",
		release, protocol.MaxVersion, protocol.MinVersion, runtime.Version())
	return err
}
