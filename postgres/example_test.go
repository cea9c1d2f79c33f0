package postgres_test

import (
	"context"
	"database/sql"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/postgres"
)

// This example caches orders, each joined with the address of its customer. The
// database needs wal_level = logical and a publication:
//
//	CREATE PUBLICATION peercache FOR TABLE orders, customers;
func ExampleFollow() {
	type Order struct{ Item, Customer, Address string }
	var (
		node      *peercache.Node                              // from peercache.Start
		loadOrder func(context.Context, string) (Order, error) // queries the primary database
	)
	orders, err := peercache.New(node, "orders", peercache.Options[Order]{
		TTL:      time.Hour,
		Load:     loadOrder,
		MaxLoads: 4,
		TagsFor:  func(_ string, o Order) []string { return []string{"customer:" + o.Customer} },
	})
	if err != nil {
		log.Panic(err)
	}

	config := postgres.Config{ConnString: os.Getenv("DATABASE_URL")}
	follower, err := postgres.Follow(context.Background(), node, config,
		postgres.Keys(orders, "orders", "{id}"),
		postgres.Tags(orders, "customers", "customer:{id}"))
	if err != nil {
		log.Panic(err) // A *SetupError includes the SQL that fixes the set-up.
	}
	defer follower.Close()

	// Run the service here. It does not need to call Delete or DeleteTag.
}

// This example reads its own write through the cache.
func ExampleFollower_Sync() {
	var (
		db       *sql.DB
		items    *peercache.Cache[string] // items by order ID
		follower *postgres.Follower       // with the rule Keys(items, "orders", "{id}")
	)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()

	if _, err := db.ExecContext(ctx, "UPDATE orders SET item = 'tea' WHERE id = 7"); err != nil {
		log.Print(err)
		return
	}
	if err := follower.Sync(ctx); err != nil {
		log.Print(err) // The row has changed, but the cache may still have the old item.
		return
	}
	fmt.Println(items.Get(ctx, "7")) // "tea" on every member
}
