package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/base/sockerr"
)

// A tool holds the I/O streams and flag values for one invocation of the
// program.
type tool struct {
	in        io.Reader
	out, errs io.Writer
	command   command

	// Flag values.
	join, name, secret, path, format string
	timeout                          time.Duration
	linear, plain                    bool
	acceptSecret                     string
	tls                              tlsFlags
}

// newFlags returns an empty flag set for the current command.
func (t *tool) newFlags() *flag.FlagSet {
	f := flag.NewFlagSet(t.command.name, flag.ContinueOnError)
	f.SetOutput(io.Discard)
	f.Usage = func() {}
	return f
}

// secretVar defines a flag that defaults to an environment variable. The help
// text does not show the variable's value.
func secretVar(f *flag.FlagSet, value *string, name, variable, about string) {
	f.StringVar(value, name, "", about+" (default $"+variable+")")
	*value = os.Getenv(variable)
}

// secretFlags is like newFlags, but adds the flags for the cluster's secrets.
func (t *tool) secretFlags() *flag.FlagSet {
	f := t.newFlags()
	secretVar(f, &t.secret, "secret", "PEERCACHE_SECRET", "cluster secret")
	secretVar(f, &t.acceptSecret, "accept-secret", "PEERCACHE_ACCEPT_SECRET",
		"second secret to accept from peers and in snapshots, during a rotation")
	return f
}

// clusterFlags is like secretFlags, but adds the flags that locate the cluster.
func (t *tool) clusterFlags() *flag.FlagSet {
	f := t.secretFlags()
	f.StringVar(&t.join, "join", "", "comma-separated addresses of cluster members: host:port, or dnssrv+name")
	f.StringVar(&t.path, "path", "", "the members' Config.Path, if not the default")
	t.tls.define(f)
	return f
}

// flags is like clusterFlags, but adds the -cache flag.
func (t *tool) flags() *flag.FlagSet {
	f := t.clusterFlags()
	f.StringVar(&t.name, "cache", "shared", "cache name")
	return f
}

// formatFlag adds the -o flag, which selects the output format.
func (t *tool) formatFlag(f *flag.FlagSet) {
	f.StringVar(&t.format, "o", "text", "output format: text or json")
}

// clientFlags returns the flags for commands that query a running cluster.
func (t *tool) clientFlags() *flag.FlagSet {
	f := t.flags()
	f.Lookup("join").Usage += " (default 127.0.0.1:7600)"
	t.formatFlag(f)
	f.DurationVar(&t.timeout, "timeout", 10*time.Second, "timeout for the whole command")
	return f
}

// cacheFlags returns the flags for commands that read or write a cache.
func (t *tool) cacheFlags() *flag.FlagSet {
	f := t.clientFlags()
	f.BoolVar(&t.linear, "linearizable", false,
		"the cache is Linearizable; needed only if the status command does not list the cache")
	return f
}

// parse parses the flags in args and returns the positional arguments. Flags
// may appear before or after the arguments. It returns a usage error if there
// are fewer than minArgs or more than maxArgs arguments. A negative maxArgs
// means no limit.
func (t *tool) parse(f *flag.FlagSet, args []string, minArgs, maxArgs int) (rest []string, err error) {
	for len(args) > 0 {
		if err := f.Parse(args); errors.Is(err, flag.ErrHelp) {
			fmt.Fprintf(t.out, "usage: peercache %s\n\n%s.\n\n",
				strings.TrimSpace(t.command.name+" [FLAGS] "+t.command.args), t.command.about)
			f.SetOutput(t.out)
			f.PrintDefaults()
			return nil, err
		} else if err != nil {
			return nil, usage("%v; run 'peercache help %s' for usage", err, t.command.name)
		}
		ended := len(args) > f.NArg() && args[len(args)-f.NArg()-1] == "--"
		args = f.Args()
		if ended || len(args) == 0 {
			break
		}
		rest = append(rest, args[0])
		args = args[1:]
	}
	rest = append(rest, args...)
	if len(rest) < minArgs || (maxArgs >= 0 && len(rest) > maxArgs) {
		return nil, usage("usage: peercache %s", strings.TrimSpace(t.command.name+" [FLAGS] "+t.command.args))
	}
	if t.format != "" && t.format != "text" && t.format != "json" {
		return nil, usage("-o must be text or json, not %q", t.format)
	}
	return rest, nil
}

// config returns the node configuration specified by the flags.
func (t *tool) config() (cfg peercache.Config, err error) {
	cfg = peercache.Config{Secret: t.secret, Path: t.path}
	if t.acceptSecret != "" {
		if t.secret == "" {
			return cfg, usage("-accept-secret requires -secret or $PEERCACHE_SECRET")
		}
		cfg.AcceptSecrets = []string{t.acceptSecret}
	}
	for addr := range strings.SplitSeq(t.join, ",") {
		addr = strings.TrimSpace(addr)
		if addr != "" {
			cfg.Join = append(cfg.Join, addr)
		}
	}
	cfg.TLS, err = t.tls.config()
	return cfg, err
}

// client connects to the cluster as a client node and waits until the members
// agree on a routing table. The caller must close the node.
func (t *tool) client(ctx context.Context) (*peercache.Node, error) {
	node, err := t.connect(ctx)
	if err != nil {
		return nil, err
	}
	if err := node.WaitReady(ctx); err != nil {
		defer node.Close()
		return nil, err
	}
	return node, nil
}

// connect is like the client method, but does not wait for the members to agree
// on a routing table.
func (t *tool) connect(ctx context.Context) (*peercache.Node, error) {
	if t.join == "" {
		t.join = "127.0.0.1:7600"
	}
	cfg, err := t.config()
	if err != nil {
		return nil, err
	}
	cfg.Client = true
	cfg.Consensus = consensus.New(consensus.Options{})
	cfg.Logger = slog.New(slog.DiscardHandler)
	node, err := peercache.Start(ctx, cfg)
	if err != nil {
		return nil, asUsageError(err)
	}
	if len(node.Members()) == 0 {
		defer node.Close()
		return nil, noMembersError(node.Stats().Seeds)
	}
	return node, nil
}

// noMembersError returns an error that explains why each seed address could not
// be reached.
func noMembersError(seeds []peercache.SeedStats) error {
	var all []string
	for _, s := range seeds {
		why := "no response"
		if s.Err != nil {
			why = strings.TrimPrefix(s.Err.Error(), "peercache: join "+s.Addr+": ")
			why = strings.NewReplacer(
				"Config.Secret, AcceptSecrets", "-secret, -accept-secret",
				"Config.TLS", "-tls-ca, -tls-cert, -tls-key",
				"Config.Path", "-path",
			).Replace(why)
		}
		if sockerr.IsRefused(s.Err) {
			why = "connection refused; -join must be the -listen address of a running member"
		}
		all = append(all, fmt.Sprintf("cannot reach a member at %s: %s", s.Addr, why))
	}
	if len(all) == 0 {
		return errors.New("no members found; check the -join addresses")
	}
	return errors.New(strings.Join(all, "; "))
}

// asUsageError converts a ConfigError, which is caused by invalid flags, to a
// usage error. Other errors are returned unchanged.
func asUsageError(err error) error {
	if bad, ok := errors.AsType[*peercache.ConfigError](err); ok {
		return usage("%s", strings.NewReplacer(
			"Secret: not set", "neither -secret nor $PEERCACHE_SECRET is set",
			"TLS.ClientAuth and TLS.ClientCAs", "-tls-mutual",
			"or Insecure", "or -insecure",
		).Replace(strings.Join(bad.Problems, "; ")))
	}
	return err
}

// show prints v as JSON if the flag "-o json" was given. Otherwise it calls the
// text function to print plain text. It escapes control characters in both formats.
func (t *tool) show(v any, text func(w io.Writer)) error {
	var b strings.Builder
	if t.format != "json" {
		text(&b)
	} else if err := json.NewEncoder(&b).Encode(v); err != nil {
		return err
	}
	_, err := io.WriteString(t.out, escapeControls(b.String()))
	return err
}
