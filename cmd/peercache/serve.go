package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
	saved "github.com/peercache/peercache/internal/engine/backup"
	"github.com/peercache/peercache/status"
)

// leaveTime bounds how long a server hands over what it holds.
const leaveTime = time.Minute

// serve runs a member of a cluster until it is told to end.
func serve(ctx context.Context, t *tool, args []string) error {
	f := t.flags()
	listen := f.String("listen", "127.0.0.1:7600", "the address for other members")
	advertise := f.String("advertise", "", "the address that they dial, if it is another")
	clients := f.String("front", "127.0.0.1:11211", "the address for clients")
	password := f.String("password", os.Getenv("PEERCACHE_PASSWORD"), "what clients have to give; by default $PEERCACHE_PASSWORD")
	open := f.Bool("open", false, "let everybody who reaches the address for clients in, without a password")
	memory := f.String("memory", "256MiB", "the memory for values")
	copies := f.Int("copies", 0, "how many members hold each key (2)")
	value := f.String("max-value", "1MiB", "the greatest value that clients may write")
	dir := f.String("snapshots", "", "a folder of this server alone, in which it keeps what it holds for when it is started again")
	every := f.Duration("snapshot-every", 5*time.Minute, "how often that is written while it runs; 0: only when it is told to end")
	verbose := f.Bool("v", false, "log more")
	if _, err := t.parse(f, args, 0, 0); err != nil {
		return err
	}
	level := slog.LevelInfo
	if *verbose {
		level = slog.LevelDebug
	}
	log := slog.New(slog.NewTextHandler(t.errs, &slog.HandlerOptions{Level: level}))
	cfg := t.config()
	cfg.Listen, cfg.Advertise, cfg.ReplicationFactor, cfg.Logger = *listen, *advertise, *copies, log
	if cfg.SnapshotDir = *dir; *dir != "" {
		cfg.SnapshotEvery = *every
	}
	var err error
	if cfg.MaxBytes, err = parseSize(*memory); err != nil {
		return usage("-memory: %v", err)
	}
	most, err := parseSize(*value)
	if err != nil {
		return usage("-max-value: %v", err)
	}
	cfg.MaxValueBytes = int(most) + 64 // an item has something beside its value
	ln, err := net.Listen("tcp", *clients)
	if err != nil {
		return inUse(err, "-front", *clients)
	}
	if addr, ok := ln.Addr().(*net.TCPAddr); ok && *password == "" && !*open && !addr.IP.IsLoopback() {
		ln.Close()
		return usage("-front %s: others reach it: give -password, or -open to let all clients use the cache", *clients)
	}
	loading := t.newBar("loading the snapshot")
	node, err := peercache.Start(saved.WithProgress(ctx, loading.show), cfg)
	loading.end()
	if err != nil {
		ln.Close()
		return inUse(wrongFlags(err), "-listen", *listen)
	}
	defer node.Close()
	cache, err := peercache.New(node, t.name, peercache.Options[front.Item]{Codec: front.Codec{}})
	if err != nil {
		ln.Close()
		return usage("%v", err)
	}
	server := &front.Server{Cache: cache, Password: *password, Open: *open, MaxValueBytes: int(most), Logger: log, Status: status.Options{Keys: true}}
	ended := make(chan error, 1)
	go func() { ended <- server.Serve(ln) }()
	log.Info("ready", "node", node.Self().Name, "addr", node.Addr(), "clients", ln.Addr(), "cache", t.name)
	select {
	case err := <-ended:
		return err
	case <-ctx.Done():
	}
	leaving, cancel := context.WithTimeout(context.Background(), leaveTime)
	defer cancel()
	log.Info("leaving", "node", node.Self().Name)
	return errors.Join(server.Shutdown(leaving), node.Shutdown(leaving))
}

// inUse says which flag names an address that cannot be listened on.
func inUse(err error, name, addr string) error {
	if errors.Is(err, syscall.EADDRINUSE) {
		return fmt.Errorf("%s %s: another program listens there; give another address", name, addr)
	}
	return err
}

// parseSize reads a number of bytes, such as 512MiB.
func parseSize(text string) (int64, error) {
	number := strings.TrimRight(text, "KMGTiBkmgtb")
	n, err := strconv.ParseInt(number, 10, 64)
	unit, ok := map[string]int{"": 0, "K": 10, "M": 20, "G": 30, "T": 40}[strings.TrimSuffix(strings.TrimSuffix(strings.ToUpper(text[len(number):]), "B"), "I")]
	if err != nil || n <= 0 || !ok || n > 1<<62>>unit {
		return 0, fmt.Errorf("%q is no size such as 512MiB", text)
	}
	return n << unit, nil
}
