// Sql runs a service on three nodes in front of a SQL database, and stops the
// database while the service is under load.
//
//	cd examples/sql && go run .
//
// The program first changes a customer's address and invalidates all of that
// customer's orders with one tag. It then sends the same requests to two copies of
// the service, with and without the options that protect against an outage, and
// prints how many requests failed and how many queries the database received.
//
// The service is in orders.go, and docs/DATABASES.md explains its options. The
// program uses a temporary SQLite database and takes about 12 seconds.
//
// Given the address of a PostgreSQL server, the program instead shows how the cache
// follows the database, so that an UPDATE needs no Delete (see postgres.go):
//
//	go run . -postgres postgres://postgres@localhost/postgres
//
// The server needs wal_level = logical, and the role needs the REPLICATION attribute
// and the CREATE privilege on the database. The program creates a schema, a
// publication and a replication slot, all named peercache_example, and drops them
// at the end. To run both demonstrations against temporary servers, install
// PostgreSQL and use:
//
//	PEERCACHE_TESTS=process go test -v -run PostgreSQL
package main

import (
	"context"
	"database/sql"
	"errors"
	"flag"
	"fmt"
	"log"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/peercache/peercache"
)

const (
	numNodes          = 3
	requestsPerSecond = 500
)

func main() {
	connString := flag.String("postgres", "", "follow the PostgreSQL database at this `address`")
	flag.Parse()
	var err error
	if *connString == "" {
		err = runWithSQLite()
	} else {
		// Drop the replication slot even if the program is interrupted.
		ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
		err = runWithPostgres(ctx, *connString)
		stop()
	}
	if err != nil {
		log.Fatal(err)
	}
}

func runWithSQLite() error {
	dir, err := os.MkdirTemp("", "peercache-sql-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	db, err := openSQLite(filepath.Join(dir, "shop.db"))
	if err != nil {
		return err
	}
	defer db.Close()
	return run(context.Background(), db)
}

func run(ctx context.Context, db database) error {
	if err := createTables(db.DB()); err != nil {
		return err
	}
	return withCluster(ctx, func(nodes []*peercache.Node) error {
		if err := showTags(ctx, nodes, db.DB()); err != nil {
			return err
		}
		return showOutage(ctx, nodes, db)
	})
}

// withCluster starts the nodes, calls show, and closes the nodes. A real service
// has one node in each of its processes.
func withCluster(ctx context.Context, show func([]*peercache.Node) error) error {
	var nodes []*peercache.Node
	var seeds []string
	for range numNodes {
		node, err := peercache.Start(ctx, peercache.Config{
			Listen:   "127.0.0.1:0",
			Join:     seeds,
			MaxLoads: maxLoads,
			Logger:   slog.New(slog.DiscardHandler), // omit the warnings about stale values
		})
		if err != nil {
			return err
		}
		defer node.Close()
		nodes = append(nodes, node)
		seeds = append(seeds, node.Addr())
	}
	for _, node := range nodes {
		if err := node.WaitMembers(ctx, numNodes); err != nil {
			return err
		}
	}
	return show(nodes)
}

// showTags changes one row on which several cached orders depend.
func showTags(ctx context.Context, nodes []*peercache.Node, db *sql.DB) error {
	service, err := deploy(nodes, db, "orders", peercache.Options[Order]{TTL: time.Hour})
	if err != nil {
		return err
	}
	if err := service.readAll(ctx, "London"); err != nil {
		return err
	}
	if err := service[0].SetAddress(ctx, "ada", "Paris"); err != nil {
		return err
	}
	fmt.Printf("Ada moves. One DeleteTag invalidates her %d orders on all nodes.\n", numOrders/len(customers))
	return service.readAll(ctx, "Paris")
}

// showOutage stops and restarts the database while two copies of the service,
// with different options, receive the same requests.
func showOutage(ctx context.Context, nodes []*peercache.Node, db database) error {
	plain, err := deploy(nodes, db.DB(), "plain-orders", plainOptions)
	if err != nil {
		return err
	}
	shielded, err := deploy(nodes, db.DB(), "shielded-orders", shieldedOptions)
	if err != nil {
		return err
	}
	const row = "%-10v %8v | %7v %8v | %7v %8v %6v\n"
	fmt.Printf("\n%19s | %16s | %23s\n", "", "TTL only", "with the options")
	fmt.Printf(row, "database", "requests", "failed", "queries", "failed", "queries", "stale")
	// phase sends requests for some seconds and prints a row of the table.
	phase := func(name string, seconds int) (without, with tally) {
		requests := seconds * requestsPerSecond
		var wg sync.WaitGroup
		wg.Go(func() { without = plain.sendRequests(ctx, requests) })
		wg.Go(func() { with = shielded.sendRequests(ctx, requests) })
		wg.Wait()
		fmt.Printf(row, name, requests, without.failed, without.queries, with.failed, with.queries, with.stale)
		return without, with
	}

	_, before := phase("running", 3)
	if err := db.Stop(); err != nil {
		return err
	}
	unshielded, during := phase("stopped", 5)
	if err := db.Start(); err != nil {
		return err
	}
	_, after := phase("restarted", 3)

	switch {
	case unshielded.failed == 0:
		return errors.New("stopping the database had no effect")
	case before.failed+during.failed+after.failed > 0:
		return errors.New("requests failed despite the options")
	case during.queries >= unshielded.queries:
		return errors.New("the options did not reduce the queries during the outage")
	case after.fresh == 0:
		return errors.New("the orders stayed stale after the restart")
	}
	return nil
}

// A deployment is a set of instances of a service, one on each node.
type deployment []*OrderService

func deploy(nodes []*peercache.Node, db *sql.DB, cacheName string, opts peercache.Options[Order]) (deployment, error) {
	var d deployment
	for _, node := range nodes {
		instance, err := NewOrderService(node, db, cacheName, opts)
		if err != nil {
			return nil, err
		}
		d = append(d, instance)
	}
	return d, nil
}

// readAll reads every order on every node, and checks the address of Ada's orders.
func (d deployment) readAll(ctx context.Context, address string) error {
	for _, instance := range d {
		for i := range numOrders {
			order, _, err := instance.Order(ctx, fmt.Sprint(i))
			if err != nil {
				return err
			}
			if order.Customer == "ada" && order.Address != address {
				return fmt.Errorf("order %d has the address %q, want %q", i, order.Address, address)
			}
		}
	}
	fmt.Printf("%d nodes read all %d orders with %d queries. Ada's orders go to %s.\n",
		numNodes, numOrders, d.takeQueries(), address)
	return nil
}

// takeQueries returns the number of queries of all instances since the last call.
func (d deployment) takeQueries() (n int64) {
	for _, instance := range d {
		n += instance.queries.Swap(0)
	}
	return n
}

// A tally counts the outcomes of requests, and the queries that they caused.
type tally struct{ fresh, stale, failed, queries int64 }

// sendRequests sends n requests at a steady rate, and spreads them over all
// instances and all orders.
func (d deployment) sendRequests(ctx context.Context, n int) (t tally) {
	start := time.Now()
	for i := range n {
		time.Sleep(time.Until(start.Add(time.Duration(i) * time.Second / requestsPerSecond)))
		switch _, stale, err := d[i%len(d)].Order(ctx, fmt.Sprint(i%numOrders)); {
		case err != nil:
			t.failed++
		case stale:
			t.stale++
		default:
			t.fresh++
		}
	}
	t.queries = d.takeQueries()
	return t
}
