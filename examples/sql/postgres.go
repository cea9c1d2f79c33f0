package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/postgres"
)

// exampleName is the name of the schema, the publication and the replication slot.
const exampleName = "peercache_example"

// runWithPostgres runs showFollow in a new schema, and removes everything that it
// has created.
func runWithPostgres(ctx context.Context, connString string) (err error) {
	config, err := pgx.ParseConfig(connString)
	if err != nil {
		return err
	}
	config.RuntimeParams["search_path"] = exampleName
	config.RuntimeParams["statement_timeout"] = "5s" // see OrderService.exec
	db := stdlib.OpenDB(*config)
	defer db.Close()
	db.SetMaxOpenConns(poolSize)

	// The two statements form one transaction, which fails if either name is taken.
	if _, err := db.ExecContext(ctx, "CREATE SCHEMA "+exampleName+"; CREATE PUBLICATION "+exampleName); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cleanUp(db)) }()
	if err := createTables(db); err != nil {
		return err
	}
	if _, err := db.ExecContext(ctx, "ALTER PUBLICATION "+exampleName+" ADD TABLE orders, customers"); err != nil {
		return err
	}
	return withCluster(ctx, func(nodes []*peercache.Node) error {
		return showFollow(ctx, nodes, db, connString)
	})
}

// showFollow changes a row with plain SQL, as psql or another service would.
func showFollow(ctx context.Context, nodes []*peercache.Node, db *sql.DB, connString string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	service, err := deploy(nodes, db, "orders", peercache.Options[Order]{TTL: time.Hour})
	if err != nil {
		return err
	}
	config := postgres.Config{ConnString: connString, Name: exampleName, Logger: slog.New(slog.DiscardHandler)}
	var follower *postgres.Follower // Every node has one, and any of them can Sync.
	for i, instance := range service {
		follower, err = postgres.Follow(ctx, nodes[i], config,
			postgres.Keys(instance.cache, exampleName+".orders", "{id}"),
			postgres.Tags(instance.cache, exampleName+".customers", "customer:{id}"))
		if err != nil {
			return err
		}
		defer follower.Close()
	}
	// The first leader clears the cache. Wait for that before counting queries.
	if err := follower.Sync(ctx); err != nil {
		return err
	}
	if err := service.readAll(ctx, "London"); err != nil {
		return err
	}

	const update = "UPDATE customers SET address = 'Paris' WHERE id = 'ada'"
	if _, err := db.ExecContext(ctx, update); err != nil {
		return err
	}
	fmt.Println("Ada moves, and the program calls neither Delete nor DeleteTag:\n  " + update)
	// The orders are invalidated in any case. Sync only waits until that has happened.
	if err := follower.Sync(ctx); err != nil {
		return err
	}
	return service.readAll(ctx, "Paris")
}

// cleanUp drops the slot, the publication and the schema. An abandoned slot would
// make the server keep its write-ahead log.
func cleanUp(db *sql.DB) error {
	_, slotErr := db.Exec(`SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
		WHERE slot_name = $1 AND database = current_database()`, exampleName)
	_, err := db.Exec("DROP PUBLICATION " + exampleName + "; DROP SCHEMA " + exampleName + " CASCADE")
	return errors.Join(slotErr, err)
}
