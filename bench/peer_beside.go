package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

const (
	besideLarge   = 8 << 20 // size of each large value in bytes
	besideValues  = 8       // number of large values
	besideReaders = 2       // goroutines that read large values
)

// besideSection measures the latency of small Gets while large values are
// transferred between the same two processes.
func besideSection() *Section {
	return &Section{
		Name:  "beside",
		Title: "Small Gets during large transfers",
		Text: "One goroutine reads 128-byte values from another process, alone and while two more " +
			"goroutines read 8 MiB values.",
		Contenders: []string{"peercache, small Gets only", "peercache, with 8 MiB Gets"},
		Columns: []Column{
			{Figure: "p50", Heading: "p50, µs", NoRatio: true},
			{Figure: "p99", Heading: "p99, µs", NoRatio: true},
			{Figure: "large", Heading: "8 MiB Gets, MB/s", NoRatio: true},
		},
		Measure: measureBeside,
		Serve: func(string, []string) error {
			storeLarge := func(ctx context.Context, cache *peercache.Cache[[]byte]) error {
				for i := range besideValues {
					if err := cache.Set(ctx, largeKey(i), make([]byte, besideLarge)); err != nil {
						return err
					}
				}
				return nil
			}
			ready := func(addr string, pid int) { fmt.Println(addr, pid) }
			return servePeercacheWith(newData(128), plaintext, storeLarge, ready)
		},
	}
}

func largeKey(i int) string { return "large:" + strconv.Itoa(i) }

func measureBeside(contender string, s Settings) (f Figures, err error) {
	srv, err := startServer("beside", contender, nil)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, srv.stop()) }()
	addr, _, _ := strings.Cut(srv.readyLine, " ")
	d := newData(128)
	g, err := dialPeercache(plaintext)(d, addr)
	if err != nil {
		return nil, err
	}
	defer g.Close()
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	var mu sync.Mutex
	var bytes int64
	var failed error
	if strings.Contains(contender, "8 MiB") {
		for r := range besideReaders {
			wg.Go(func() {
				for i := r; ctx.Err() == nil; i++ {
					n, err := g.Get(ctx, largeKey(i%besideValues))
					mu.Lock()
					bytes += int64(n)
					if err != nil && ctx.Err() == nil {
						failed = err
					}
					mu.Unlock()
				}
			})
		}
	}
	start := time.Now()
	small, err := fetchLoop(g, d, newSampleBuffers(1), max(4*s.Time, 10*time.Millisecond))
	if err != nil {
		return nil, err
	}
	mu.Lock()
	defer mu.Unlock()
	if failed != nil {
		return nil, failed
	}
	return Figures{
		"p50":   float64(small.quantile(0.5).Nanoseconds()) / 1e3,
		"p99":   float64(small.quantile(0.99).Nanoseconds()) / 1e3,
		"large": float64(bytes) / 1e6 / time.Since(start).Seconds(),
	}, nil
}
