// Shop is a small web shop that uses peercache where it would otherwise use Redis: for the
// sessions of alexedwards/scs, for a rate limit, as a cache in front of SQLite, and to run
// each tick of a periodic job in only one process. It is a separate module:
//
//	cd examples/shop && go run .
//
// Without flags, it starts three processes and lets customers order through all of them.
// It kills one process, restarts each process in turn, and then checks that no customer
// was logged out, that the limit held, and that no job ran twice. It also changes a
// price in one process, and checks that all processes show the new price at once.
//
// To try a single process by hand:
//
//	go run . -http localhost:8080
//	curl -c cookies -X POST localhost:8080/login/ada
//	curl -b cookies -X POST localhost:8080/orders/tea
//	curl -X PUT 'localhost:8080/products/tea?cents=500'
//
// The code to copy is in shop.go, sessions.go and serve below. demo.go drives the processes.
package main

import (
	"context"
	"database/sql"
	"errors"
	"flag"
	"log"
	"log/slog"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	_ "modernc.org/sqlite"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
)

func main() {
	web := flag.String("http", "", "serve the shop at this `address`, instead of running the demonstration")
	listen := flag.String("listen", "", "`address` for connections from the other processes")
	join := flag.String("join", "", "space-separated -listen `addresses` of all three processes")
	file := flag.String("db", "shop.db", "SQLite database `file`")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	var err error
	if *web == "" {
		err = runDemo(ctx)
	} else {
		err = serve(ctx, *web, *file, peercache.Config{
			Listen: *listen, Join: strings.Fields(*join), Secret: os.Getenv("PEERCACHE_SECRET"),
			Consensus: consensus.New(consensus.Options{}), // The default MinMembers suits three processes.
			Logger:    slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError})),
		})
	}
	stop()
	if err != nil {
		log.Fatal(err)
	}
}

func openDatabase(ctx context.Context, file string) (*sql.DB, error) {
	db, err := sql.Open("sqlite", file+"?_pragma=busy_timeout(10000)&_pragma=journal_mode(wal)&_pragma=synchronous(1)")
	if err != nil {
		return nil, err
	}
	db.SetMaxOpenConns(8)
	if _, err := db.ExecContext(ctx, schema); err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return db, nil
}

// serve runs one process of the shop until ctx is done.
func serve(ctx context.Context, addr, file string, cfg peercache.Config) error {
	db, err := openDatabase(ctx, file)
	if err != nil {
		return err
	}
	defer db.Close()
	node, err := peercache.Start(ctx, cfg)
	if err != nil {
		return err
	}
	defer node.Close()
	s, err := newShop(node, db)
	if err != nil {
		return err
	}
	defer s.locks.Close()
	if err := node.WaitReady(ctx); err != nil {
		return err
	}
	server := &http.Server{Addr: addr, Handler: s.handler(), ReadHeaderTimeout: 10 * time.Second}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(server.ListenAndServe)
	s.runJobs(ctx)

	// Finish the requests, and then hand the data off to the peers. The handoff may use all
	// the time until the process is killed.
	drainCtx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	err = errors.Join(server.Shutdown(drainCtx), node.Shutdown(context.Background()))
	if serveErr := group.Wait(); !errors.Is(serveErr, http.ErrServerClosed) {
		return serveErr
	}
	return err
}
