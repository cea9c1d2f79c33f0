package kubernetes_test

import (
	"context"
	"errors"
	"log"
	"os"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/discovery/kubernetes"
)

// This program discovers its peers through the Service "cache" in Kubernetes,
// and runs as a single node elsewhere.
func ExampleWatch() {
	cfg := peercache.Config{Listen: ":7600", Secret: os.Getenv("PEERCACHE_SECRET")}
	pods, err := kubernetes.Watch(kubernetes.Config{Service: "cache"})
	switch {
	case err == nil:
		defer pods.Close()
		cfg.Discover = pods.Discover
	case !errors.Is(err, kubernetes.ErrNotInCluster):
		log.Panic(err)
	}
	node, err := peercache.Start(context.Background(), cfg)
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
}
