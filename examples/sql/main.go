// Sql puts a cache in front of a SQL database. Cache misses are loaded in
// batches, and an update invalidates the cached row on every node.
//
//	cd examples/sql && go run .
//
// The program creates a temporary SQLite database, starts two nodes in one
// process, and counts the queries that they make.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	_ "modernc.org/sqlite"

	"github.com/peercache/peercache"
)

// A Product is a row of the products table.
type Product struct {
	Name  string
	Cents int
}

// Products provides cached access to the products table.
type Products struct {
	db      *sql.DB
	queries *atomic.Int64
	cache   *peercache.Cache[Product]
}

func newProducts(node *peercache.Node, db *sql.DB, queries *atomic.Int64) (*Products, error) {
	p := &Products{db: db, queries: queries}
	var err error
	p.cache, err = peercache.New(node, "products", peercache.Options[Product]{
		LoadMany:    p.load,
		TTL:         time.Hour,
		NegativeTTL: time.Minute, // also cache the absence of a product
	})
	return p, err
}

// load fetches a batch of uncached products with a single query. The cache
// treats IDs that are missing from the result as not found.
func (p *Products) load(ctx context.Context, ids []string) (map[string]Product, error) {
	p.queries.Add(1)
	args := make([]any, len(ids))
	for i, id := range ids {
		args[i] = id
	}
	placeholders := "?" + strings.Repeat(", ?", len(ids)-1)
	query := "SELECT id, name, cents FROM products WHERE id IN (" + placeholders + ")"
	rows, err := p.db.QueryContext(ctx, query, args...)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	found := make(map[string]Product, len(ids))
	for rows.Next() {
		var id string
		var product Product
		if err := rows.Scan(&id, &product.Name, &product.Cents); err != nil {
			return nil, err
		}
		found[id] = product
	}
	return found, rows.Err()
}

// SetPrice updates the database and then invalidates the cached product on all
// nodes. If it returns an error, the cache may still hold the old price and the
// caller should retry.
func (p *Products) SetPrice(ctx context.Context, id string, cents int) error {
	const update = "UPDATE products SET cents = ? WHERE id = ?"
	if _, err := p.db.ExecContext(ctx, update, cents, id); err != nil {
		return err
	}
	return p.cache.Delete(ctx, id)
}

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	ctx := context.Background()
	dir, err := os.MkdirTemp("", "peercache-sql-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	db, err := sql.Open("sqlite", filepath.Join(dir, "shop.db"))
	if err != nil {
		return err
	}
	defer db.Close()
	if _, err := db.Exec("CREATE TABLE products (id TEXT PRIMARY KEY, name TEXT, cents INTEGER)"); err != nil {
		return err
	}
	ids := make([]string, 100)
	for i := range ids {
		ids[i] = fmt.Sprint(i)
		const insert = "INSERT INTO products VALUES (?, ?, ?)"
		if _, err := db.Exec(insert, ids[i], "product "+ids[i], 100*i); err != nil {
			return err
		}
	}

	first, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0"})
	if err != nil {
		return err
	}
	defer first.Close()
	second, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0", Join: []string{first.Addr()}})
	if err != nil {
		return err
	}
	defer second.Close()
	if err := second.WaitMembers(ctx, 2); err != nil {
		return err
	}
	var queries atomic.Int64
	products1, err := newProducts(first, db, &queries)
	if err != nil {
		return err
	}
	products2, err := newProducts(second, db, &queries)
	if err != nil {
		return err
	}

	for _, from := range []struct {
		label string
		*Products
	}{
		{"node 1 reads 100 products", products1},
		{"node 2 reads the same products", products2},
	} {
		before := queries.Load()
		all, err := from.cache.GetMany(ctx, ids)
		if err != nil {
			return err
		}
		fmt.Printf("%-42s %d found, %d queries\n", from.label, len(all), queries.Load()-before)
	}
	if n := queries.Load(); n > 4 {
		return fmt.Errorf("made %d queries, want at most 4", n)
	}
	if err := products1.SetPrice(ctx, "7", 999); err != nil {
		return err
	}
	product, err := products2.cache.Get(ctx, "7")
	if err != nil {
		return err
	}
	fmt.Printf("%-42s node 2 reads %d cents\n", "node 1 sets a price to 999 cents", product.Cents)
	if product.Cents != 999 {
		return fmt.Errorf("node 2 read a stale price")
	}
	return nil
}
