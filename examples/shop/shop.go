package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math"
	"net/http"
	"strconv"
	"time"

	"github.com/alexedwards/scs/v2"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/lock"
	"github.com/peercache/peercache/ratelimit"
)

const (
	ordersPerHour = 100 // limit for each customer
	jobInterval   = 500 * time.Millisecond
)

const schema = `
CREATE TABLE IF NOT EXISTS products (id TEXT PRIMARY KEY, name TEXT, cents INTEGER);
CREATE TABLE IF NOT EXISTS orders (customer TEXT, product TEXT, admitted_locally BOOLEAN);
CREATE TABLE IF NOT EXISTS reports (tick INTEGER, orders INTEGER);
INSERT OR IGNORE INTO products VALUES ('tea', 'Green tea', 450), ('cup', 'Tea cup', 1200);`

// A Product is a row of the products table.
type Product struct {
	Name  string
	Cents int
}

// A shop is one process of the service.
type shop struct {
	db       *sql.DB
	products *peercache.Cache[Product]
	sessions *scs.SessionManager
	limiter  *ratelimit.Limiter
	locks    *lock.Locker
}

func newShop(node *peercache.Node, db *sql.DB) (*shop, error) {
	products, err1 := peercache.New(node, "products", peercache.Options[Product]{
		TTL: time.Hour, NegativeTTL: time.Minute,
		MaxLoads: 4, // leaves half of the connection pool to other queries
	})
	// MinBytes keeps a large catalog from evicting sessions.
	sessions, err2 := peercache.New(node, "sessions", peercache.Options[[]byte]{MinBytes: 16 << 20})
	limiter, err3 := ratelimit.New(node, "limits", ordersPerHour, time.Hour)
	locks, err4 := lock.New(node, "jobs", 5*time.Second)
	if err := errors.Join(err1, err2, err3, err4); err != nil {
		return nil, err
	}
	s := &shop{db: db, products: products, sessions: scs.New(), limiter: limiter, locks: locks}
	s.sessions.Store = sessionStore{sessions}
	return s, nil
}

func (s *shop) handler() http.Handler {
	mux := http.NewServeMux()
	handle := func(pattern string, h func(http.ResponseWriter, *http.Request) error) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			if err := h(w, r); errors.Is(err, peercache.ErrNotFound) {
				http.NotFound(w, r)
			} else if err != nil {
				log.Print(err)
				http.Error(w, "please try again", http.StatusServiceUnavailable)
			}
		})
	}
	handle("POST /login/{customer}", s.login)
	handle("GET /products/{id}", s.showProduct)
	handle("PUT /products/{id}", s.setPrice)
	handle("POST /orders/{id}", s.order)
	return s.sessions.LoadAndSave(mux)
}

// login accepts any customer. A real shop would check a password.
func (s *shop) login(_ http.ResponseWriter, r *http.Request) error {
	if err := s.sessions.RenewToken(r.Context()); err != nil {
		return err
	}
	s.sessions.Put(r.Context(), "customer", r.PathValue("customer"))
	return nil
}

// product returns a product from the cache, or from the database on a miss.
func (s *shop) product(ctx context.Context, id string) (Product, error) {
	return s.products.GetOrLoad(ctx, id, func(ctx context.Context) (p Product, err error) {
		err = s.db.QueryRowContext(ctx, "SELECT name, cents FROM products WHERE id = ?", id).Scan(&p.Name, &p.Cents)
		if errors.Is(err, sql.ErrNoRows) {
			err = peercache.ErrNotFound
		}
		return p, err
	})
}

func (s *shop) showProduct(w http.ResponseWriter, r *http.Request) error {
	p, err := s.product(r.Context(), r.PathValue("id"))
	if err != nil {
		return err
	}
	return json.NewEncoder(w).Encode(p)
}

// setPrice updates a product, and then invalidates it in all processes. A real shop would
// allow only its staff to do this.
func (s *shop) setPrice(w http.ResponseWriter, r *http.Request) error {
	ctx := r.Context()
	id := r.PathValue("id")
	cents, err := strconv.Atoi(r.URL.Query().Get("cents"))
	if err != nil || cents < 0 {
		http.Error(w, "invalid price", http.StatusBadRequest)
		return nil
	}
	err = s.exec(ctx, "UPDATE products SET cents = ? WHERE id = ?", cents, id)
	// Delete even after an error or a hang-up, because the row may have changed.
	if err := errors.Join(err, s.products.Delete(context.WithoutCancel(ctx), id)); err != nil {
		return err
	}
	return s.showProduct(w, r)
}

// exec runs a write. The caller can cancel the wait for a connection, but not the
// write, which could otherwise commit after the cache has been invalidated.
func (s *shop) exec(ctx context.Context, query string, args ...any) error {
	conn, err := s.db.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	// The timeout must be longer than the busy_timeout in openDatabase.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 15*time.Second)
	defer cancel()
	_, err = conn.ExecContext(ctx, query, args...)
	return err
}

func (s *shop) order(w http.ResponseWriter, r *http.Request) error {
	ctx := r.Context()
	id := r.PathValue("id")
	customer := s.sessions.GetString(ctx, "customer")
	if customer == "" {
		http.Error(w, "please log in", http.StatusUnauthorized)
		return nil
	}
	p, err := s.product(ctx, id)
	if err != nil {
		return err
	}
	limit, err := s.limiter.Allow(ctx, customer)
	if err != nil {
		return err
	}
	if !limit.Allowed {
		w.Header().Set("Retry-After", strconv.Itoa(int(math.Ceil(limit.RetryAfter.Seconds()))))
		http.Error(w, "too many orders", http.StatusTooManyRequests)
		return nil
	}
	if _, err := s.db.ExecContext(ctx, "INSERT INTO orders VALUES (?, ?, ?)", customer, id, limit.Local); err != nil {
		return err
	}
	fmt.Fprintf(w, "%s ordered %s; %d orders left\n", customer, p.Name, limit.Remaining)
	return nil
}

// runJobs writes a sales report at each multiple of jobInterval, until ctx is done.
// It skips the ticks that pass while it is busy, so it never asks for a tick so old that
// the claim has expired.
func (s *shop) runJobs(ctx context.Context) {
	for {
		tick := time.Now().Truncate(jobInterval).Add(jobInterval)
		if sleep(ctx, time.Until(tick)) != nil {
			return
		}
		// Finish the report during a shutdown, because no other process would write it.
		if err := s.report(context.WithoutCancel(ctx), tick); err != nil {
			log.Print("report: ", err)
		}
	}
}

// report counts the orders, unless another process has claimed the tick. The key names
// the scheduled time, so it is the same in all processes, however late they are.
func (s *shop) report(ctx context.Context, tick time.Time) error {
	first, err := s.locks.Once(ctx, fmt.Sprint("report/", tick.UnixMilli()), 10*time.Minute)
	if err != nil || !first {
		return err
	}
	_, err = s.db.ExecContext(ctx, "INSERT INTO reports SELECT ?, count(*) FROM orders", tick.UnixMilli())
	return err
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err()
}
