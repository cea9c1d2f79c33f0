package peercacheprom_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/peercache/peercache"
	peercacheprom "github.com/peercache/peercache/metrics/prometheus"
)

func ExampleNewCollector() {
	node, err := peercache.Start(context.Background(), peercache.Config{MaxBytes: 64 << 20})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	registry := prometheus.NewRegistry()
	registry.MustRegister(peercacheprom.NewCollector(node))
	server := httptest.NewServer(promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	defer server.Close()

	reply, err := http.Get(server.URL)
	if err != nil {
		log.Panic(err)
	}
	defer reply.Body.Close()
	page, err := io.ReadAll(reply.Body)
	if err != nil {
		log.Panic(err)
	}
	for line := range strings.Lines(string(page)) {
		if strings.HasPrefix(line, "peercache_limit") || strings.HasPrefix(line, "peercache_members") {
			fmt.Print(line)
		}
	}
	// Output:
	// peercache_limit_bytes 6.7108864e+07
	// peercache_members{state="active"} 1
	// peercache_members{state="joining"} 0
	// peercache_members{state="leaving"} 0
}
