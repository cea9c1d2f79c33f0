// Package prices is a small service that shows how to test code that uses
// peercache. The interesting part is prices_test.go:
//
//	go test -v ./examples/testing
//
// The tests run three instances of the service on an in-memory network, where they
// partition the cluster, kill a node and send HTTP requests. Another test waits a day
// for a price to expire. The tests use virtual time, so they open no ports and never
// really sleep.
package prices

import (
	"context"
	"fmt"
	"net/http"
	"time"

	"github.com/peercache/peercache"
)

// A Source is a slow backend that looks up prices.
type Source interface {
	Price(ctx context.Context, product string) (cents int, err error)
}

// Prices serves prices from a cache shared by all instances of the service.
type Prices struct{ cache *peercache.Cache[int] }

// New returns an instance of the service. It looks up prices in source and
// caches them on the given node.
func New(node *peercache.Node, source Source) (*Prices, error) {
	cache, err := peercache.New(node, "prices", peercache.Options[int]{Load: source.Price, TTL: 24 * time.Hour})
	return &Prices{cache}, err
}

// Of returns the price of a product in cents.
func (p *Prices) Of(ctx context.Context, product string) (int, error) {
	return p.cache.Get(ctx, product)
}

// Changed invalidates the cached price of a product. Call it after the price
// changes in the source.
func (p *Prices) Changed(ctx context.Context, product string) error {
	// The price has changed, so invalidate it even if the caller has gone away.
	return p.cache.Delete(context.WithoutCancel(ctx), product)
}

// ServeHTTP replies with the price of the product that the query names.
func (p *Prices) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	cents, err := p.Of(r.Context(), r.FormValue("product"))
	if err != nil {
		http.Error(w, "the price is not available", http.StatusServiceUnavailable)
		return
	}
	fmt.Fprint(w, cents)
}
