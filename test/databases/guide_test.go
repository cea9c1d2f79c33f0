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
	"strconv"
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
