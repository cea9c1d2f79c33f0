package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"strconv"
	"time"

	"github.com/alexedwards/scs/v2"
	"github.com/ulule/limiter/v3"
	"github.com/ulule/limiter/v3/drivers/store/memory"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/lock"
)

const (
	ordersPerHour = 100 // limit for each customer
	outageOrders  = 5   // further orders that a process allows while the shared counter is unavailable
	limitTimeout  = 250 * time.Millisecond
	jobInterval   = 500 * time.Millisecond
	jobDuration   = 200 * time.Millisecond
)

const schema = `
CREATE TABLE IF NOT EXISTS products (id TEXT PRIMARY KEY, name TEXT, cents INTEGER);
CREATE TABLE IF NOT EXISTS orders (customer TEXT, product TEXT);
CREATE TABLE IF NOT EXISTS reports (token TEXT PRIMARY KEY, started INTEGER, ended INTEGER, orders INTEGER);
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
	limiter  *limiter.Limiter // counts in the cluster
	fallback *limiter.Limiter // counts in this process
	locks    *lock.Locker
}

func newShop(node *peercache.Node, db *sql.DB) (*shop, error) {
	products, err1 := peercache.New(node, "products", peercache.Options[Product]{
		TTL: time.Hour, NegativeTTL: time.Minute,
	})
	// MinBytes keeps a large catalog from evicting sessions.
	sessions, err2 := peercache.New(node, "sessions", peercache.Options[[]byte]{MinBytes: 16 << 20})
	counters, err3 := peercache.New(node, "limits", peercache.Options[int64]{})
	locks, err4 := lock.New(node, "jobs", 5*time.Second)
	if err := errors.Join(err1, err2, err3, err4); err != nil {
		return nil, err
	}
	s := &shop{
		db: db, products: products, sessions: scs.New(), locks: locks,
		limiter:  limiter.New(limitStore{counters}, limiter.Rate{Limit: ordersPerHour, Period: time.Hour}),
		fallback: limiter.New(memory.NewStore(), limiter.Rate{Limit: outageOrders, Period: time.Hour}),
	}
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
	ctx, id := r.Context(), r.PathValue("id")
	cents, err := strconv.Atoi(r.URL.Query().Get("cents"))
	if err != nil || cents < 0 {
		http.Error(w, "invalid price", http.StatusBadRequest)
		return nil
	}
	_, err = s.db.ExecContext(ctx, "UPDATE products SET cents = ? WHERE id = ?", cents, id)
	// The row may have changed even if the request was canceled, so always delete the key.
	if err := errors.Join(err, s.products.Delete(context.WithoutCancel(ctx), id)); err != nil {
		return err
	}
	return s.showProduct(w, r)
}

func (s *shop) order(w http.ResponseWriter, r *http.Request) error {
	ctx, id := r.Context(), r.PathValue("id")
	customer := s.sessions.GetString(ctx, "customer")
	if customer == "" {
		http.Error(w, "please log in", http.StatusUnauthorized)
		return nil
	}
	p, err := s.product(ctx, id)
	if err != nil {
		return err
	}
	limit, err := s.countOrder(ctx, customer)
	if err != nil {
		return err
	}
	if limit.Reached {
		http.Error(w, "too many orders", http.StatusTooManyRequests)
		return nil
	}
	if _, err := s.db.ExecContext(ctx, "INSERT INTO orders VALUES (?, ?)", customer, id); err != nil {
		return err
	}
	fmt.Fprintf(w, "%s ordered %s; %d orders left\n", customer, p.Name, limit.Remaining)
	return nil
}

// countOrder applies the rate limit. If the primary of the customer's counter has
// failed, Increment can wait 2.5 seconds for the next primary. Rather than make
// the customer wait, the shop falls back to an in-process counter with a low
// limit. For a limit that must never be exceeded, return the error and use a
// Linearizable cache.
func (s *shop) countOrder(ctx context.Context, customer string) (limiter.Context, error) {
	short, cancel := context.WithTimeout(ctx, limitTimeout)
	defer cancel()
	limit, err := s.limiter.Get(short, customer)
	if err == nil || ctx.Err() != nil {
		return limit, err
	}
	// Do not retry, because the failed call may have counted.
	log.Print("limiting orders in this process: ", err)
	return s.fallback.Get(ctx, customer)
}

// runJobs writes a sales report periodically, unless another process is writing one.
func (s *shop) runJobs(ctx context.Context) {
	for sleep(ctx, jobInterval) == nil {
		lease, err := s.locks.TryLock(ctx, "report")
		if err == nil {
			err = errors.Join(s.report(lease.Context(), lease.Token()), lease.Unlock(ctx))
		}
		if err != nil && !errors.Is(err, lock.ErrHeld) && ctx.Err() == nil {
			log.Print("report: ", err)
		}
	}
}

// report counts the orders. The database ignores the result if a later holder of the lock
// has started, which protects against a process that was paused.
func (s *shop) report(ctx context.Context, token peercache.Version) error {
	const begin = "INSERT INTO reports (token, started) VALUES (?, ?)"
	const finish = `UPDATE reports SET ended = ?2, orders = (SELECT count(*) FROM orders)
		WHERE token = ?1 AND token = (SELECT max(token) FROM reports)`
	if _, err := s.db.ExecContext(ctx, begin, token.String(), time.Now().UnixNano()); err != nil {
		return err
	}
	if err := sleep(ctx, jobDuration); err != nil { // stands for the real work
		return err
	}
	_, err := s.db.ExecContext(ctx, finish, token.String(), time.Now().UnixNano())
	return err
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err()
}
