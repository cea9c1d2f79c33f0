//go:build unix

package databases

// This file is a copy of the code in docs/DATABASES.md and docs/POSTGRESQL.md, except
// for the ORM recipes. TestRecipesMatchExamples fails if the pages have other code.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/postgres"
)

type Order struct {
	Item, Address string
	Customer      int64
}

type Shop struct {
	db     *sql.DB
	orders *peercache.Cache[Order]
}

func (s *Shop) loadOrder(ctx context.Context, id string) (o Order, err error) {
	err = s.db.QueryRowContext(ctx, `
		SELECT item, customer, address
		FROM orders JOIN customers ON customers.id = customer
		WHERE orders.id = $1`, id).Scan(&o.Item, &o.Customer, &o.Address)
	if errors.Is(err, sql.ErrNoRows) {
		return o, peercache.ErrNotFound
	}
	return o, err
}

func NewShop(node *peercache.Node, db *sql.DB) (s *Shop, err error) {
	db.SetMaxOpenConns(16)
	s = &Shop{db: db}
	s.orders, err = peercache.New(node, "orders", peercache.Options[Order]{
		Load:        s.loadOrder,
		TTL:         10 * time.Minute,
		NegativeTTL: time.Minute, // also cache the absence of a row
		MaxLoads:    8,           // per node; see "Recover from an overload"

		// The following sections explain these options. Each one is optional.
		TagsFor:      orderTags,
		StaleIfError: time.Hour,
		StaleTimeout: 300 * time.Millisecond,
		ErrorBackoff: time.Second,
		RefreshAfter: 8 * time.Minute,
		TTLJitter:    0.1,
	})
	return s, err
}

func (s *Shop) SetItem(ctx context.Context, id int64, item string) error {
	err := s.exec(ctx, "UPDATE orders SET item = $1 WHERE id = $2", item, id)
	// Delete even after an error or a hang-up, because the row may have changed.
	return errors.Join(err, s.orders.Delete(context.WithoutCancel(ctx), fmt.Sprint(id)))
}

// exec runs a write. The caller can cancel the wait for a connection, but not the write.
func (s *Shop) exec(ctx context.Context, query string, args ...any) error {
	conn, err := s.db.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	// Set a shorter timeout on the server, such as statement_timeout=5s.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*time.Second)
	defer cancel()
	_, err = conn.ExecContext(ctx, query, args...)
	return err
}

func orderTags(id string, o Order) []string { return []string{fmt.Sprint("customer:", o.Customer)} }

func (s *Shop) SetAddress(ctx context.Context, customer int64, address string) error {
	err := s.exec(ctx, "UPDATE customers SET address = $1 WHERE id = $2", address, customer)
	tag := fmt.Sprint("customer:", customer)
	return errors.Join(err, s.orders.DeleteTag(context.WithoutCancel(ctx), tag))
}

type Product struct {
	ID, Category int64
	Name         string
}

type Catalog struct {
	db       *sql.DB                    // with a limited pool
	products *peercache.Cache[Product]  // with a TTL
	pages    *peercache.Cache[[]string] // with a TTL; a page lists keys of products
}

// scoped returns the key of a product, or the tag of a category.
func scoped(tenant, id int64) string { return fmt.Sprint(tenant, ":", id) }

// List returns a page of a category. The first page is 0.
func (c *Catalog) List(ctx context.Context, tenant, category int64, page int) ([]Product, error) {
	tag := scoped(tenant, category)
	keys, err := c.pages.GetOrLoad(ctx, fmt.Sprint(tag, ":", page),
		func(ctx context.Context) ([]string, error) {
			return c.loadPage(ctx, tenant, category, page)
		}, peercache.WithTags(tag))
	if err != nil {
		return nil, err
	}
	found, err := c.products.GetManyOrLoad(ctx, keys,
		func(ctx context.Context, missing []string) (map[string]Product, error) {
			return c.loadProducts(ctx, tenant, missing)
		})
	if err != nil {
		return nil, err
	}
	var list []Product
	for _, key := range keys { // in the order of the page
		// Skip a product that was deleted or moved after the page was read.
		if p, ok := found[key]; ok && p.Category == category {
			list = append(list, p)
		}
	}
	return list, nil
}

func (c *Catalog) loadPage(
	ctx context.Context, tenant, category int64, page int,
) ([]string, error) {
	rows, err := c.db.QueryContext(ctx, `
		SELECT id FROM products WHERE tenant = $1 AND category = $2
		ORDER BY name, id LIMIT 20 OFFSET $3`, tenant, category, 20*page)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var keys []string
	for rows.Next() {
		var id int64
		if err := rows.Scan(&id); err != nil {
			return nil, err
		}
		keys = append(keys, scoped(tenant, id))
	}
	return keys, rows.Err()
}

func (c *Catalog) loadProducts(
	ctx context.Context, tenant int64, keys []string,
) (map[string]Product, error) {
	args := []any{tenant}
	var placeholders []string
	for _, key := range keys {
		_, id, _ := strings.Cut(key, ":")
		args = append(args, id)
		placeholders = append(placeholders, fmt.Sprint("$", len(args)))
	}
	rows, err := c.db.QueryContext(ctx, `
		SELECT id, category, name FROM products
		WHERE tenant = $1 AND id IN (`+strings.Join(placeholders, ", ")+`)`, args...)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	found := map[string]Product{}
	for rows.Next() {
		var p Product
		if err := rows.Scan(&p.ID, &p.Category, &p.Name); err != nil {
			return nil, err
		}
		found[scoped(tenant, p.ID)] = p
	}
	return found, rows.Err()
}

// Move moves all of the products to a category, or none of them.
func (c *Catalog) Move(ctx context.Context, tenant, category int64, ids ...int64) error {
	var keys, tags []string
	err := c.transaction(ctx, func(ctx context.Context, tx *sql.Tx) error {
		for _, id := range slices.Sorted(slices.Values(ids)) { // one lock order avoids deadlocks
			const lock = "SELECT category FROM products WHERE tenant = $1 AND id = $2 FOR UPDATE"
			var old int64
			if err := tx.QueryRowContext(ctx, lock, tenant, id).Scan(&old); err != nil {
				return err
			}
			keys = append(keys, scoped(tenant, id))
			tags = append(tags, scoped(tenant, old), scoped(tenant, category))
			const update = "UPDATE products SET category = $1 WHERE tenant = $2 AND id = $3"
			if _, err := tx.ExecContext(ctx, update, category, tenant, id); err != nil {
				return err
			}
		}
		return nil
	})
	// Delete even after an error or a hang-up, because a failed Commit may have taken effect.
	ctx = context.WithoutCancel(ctx)
	return errors.Join(err, c.products.Delete(ctx, keys...), c.pages.DeleteTag(ctx, tags...))
}

// transaction runs f. The caller can cancel the wait for a connection, but not the commit.
func (c *Catalog) transaction(ctx context.Context, f func(context.Context, *sql.Tx) error) error {
	conn, err := c.db.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 20*time.Second)
	defer cancel()
	statements, cancel := context.WithTimeout(ctx, 10*time.Second) // leaves 10 s for the commit
	defer cancel()
	tx, err := conn.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := f(statements, tx); err != nil {
		return err
	}
	return tx.Commit()
}

func (s *Shop) Follow(ctx context.Context, connString string) (*postgres.Follower, error) {
	return postgres.Follow(ctx, s.orders.Node(), postgres.Config{ConnString: connString},
		postgres.Keys(s.orders, "orders", "{id}"),
		postgres.Tags(s.orders, "customers", "customer:{id}"))
}

func (s *Shop) ServeOrder(w http.ResponseWriter, r *http.Request) {
	id, err := strconv.ParseInt(r.PathValue("id"), 10, 64) // "7" and "07" must share one key
	if err != nil {
		http.NotFound(w, r)
		return
	}
	order, source, err := s.orders.GetWithSource(r.Context(), fmt.Sprint(id))
	switch {
	case errors.Is(err, peercache.ErrNotFound):
		http.NotFound(w, r)
	case err != nil:
		http.Error(w, "try again later", http.StatusServiceUnavailable)
	case source == peercache.SourceStale:
		fmt.Fprintln(w, order.Item, "(may be out of date)")
	default:
		fmt.Fprintln(w, order.Item)
	}
}
