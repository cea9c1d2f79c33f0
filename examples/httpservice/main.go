// Httpservice is a JSON API whose instances share a cache of users. The cache
// is mounted on the service's own HTTP server, so it needs no extra port.
//
//	go build -o service ./examples/httpservice
//	export PEERCACHE_SECRET=$(openssl rand -hex 32)
//	./service -listen localhost:8080 &
//	./service -listen localhost:8081 -join localhost:8080 &
//	curl -X PUT -d '{"name": "Ada"}' localhost:8080/users/42
//	curl -i localhost:8081/users/42
//	kill %1 && curl -i localhost:8081/users/42
//
// The X-Cache response header shows where a value came from: "near" or "store"
// for this instance's memory, "peer" for another instance, and "load" for the
// database. The database is a directory of files with an artificial delay.
//
// Any client that can reach the service's port can also reach the cache, so
// the service does not start without PEERCACHE_SECRET. Give every instance the same
// secret.
//
// In Kubernetes, use -kubernetes-service instead of -join, as
// examples/kubernetes/service.yaml does.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/discovery/kubernetes"
)

// A User is the resource that the API serves.
type User struct {
	Name string `json:"name"`
}

// options holds the command-line flags.
type options struct {
	listen, advertise, join string
	zone                    string
	kubernetes              kubernetes.Config
}

func main() {
	var opts options
	flag.StringVar(&opts.listen, "listen", "localhost:8080", "address to serve on")
	flag.StringVar(&opts.advertise, "advertise", "",
		"host:port at which peers reach this instance; required if -listen has no host")
	flag.StringVar(&opts.join, "join", "",
		"address of another instance, or a DNS name that resolves to all instances")
	flag.StringVar(&opts.zone, "zone", "", "availability zone of this instance, if it is known")
	flag.StringVar(&opts.kubernetes.Service, "kubernetes-service", "",
		"name of a Kubernetes Service that selects all instances")
	flag.StringVar(&opts.kubernetes.ServiceAccountDir, "kubernetes-credentials", "",
		"directory of the pod's service account, if it is not mounted at the default path")
	data := flag.String("data", filepath.Join(os.TempDir(), "httpservice"), "database directory")
	flag.Parse()
	// Catch the SIGTERM that a deploy sends. By default the signal would end
	// the process without running deferred calls such as node.Shutdown.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, opts, database(*data)); err != nil {
		log.Fatal(err)
	}
}

// run serves the API until ctx is canceled, and then leaves the cluster
// gracefully.
func run(ctx context.Context, opts options, db database) error {
	listener, err := net.Listen("tcp", opts.listen)
	if err != nil {
		return err
	}
	cfg := peercache.Config{
		// Peers connect to the service's own HTTP address.
		Advertise: cmp.Or(opts.advertise, listener.Addr().String()),
		Secret:    os.Getenv("PEERCACHE_SECRET"),
		Zone:      opts.zone,
	}
	if opts.join != "" {
		cfg.Join = []string{opts.join}
	}
	if opts.kubernetes.Service != "" {
		pods, err := kubernetes.Watch(opts.kubernetes)
		if err != nil {
			return err
		}
		defer pods.Close()
		cfg.Discover = pods.Discover
	}
	node, err := peercache.Start(ctx, cfg)
	if err != nil {
		return err
	}
	users, err := peercache.New(node, "users", peercache.Options[User]{
		Load:        db.load,
		MaxLoads:    8,
		TTL:         time.Minute,
		NegativeTTL: time.Second,
	})
	if err != nil {
		return err
	}
	s := &service{db, users}
	mux := http.NewServeMux()
	mux.Handle("/_peercache/", node)
	mux.HandleFunc("GET /users/{id}", s.get)
	mux.HandleFunc("PUT /users/{id}", s.put)
	// This is the readiness probe for a load balancer.
	mux.HandleFunc("GET /ready", func(w http.ResponseWriter, r *http.Request) {
		if err := node.WaitReady(r.Context()); err != nil || ctx.Err() != nil {
			http.Error(w, "not ready", http.StatusServiceUnavailable)
		}
	})
	server := &http.Server{Handler: mux, ReadHeaderTimeout: 10 * time.Second}
	serveErr := make(chan error, 1)
	go func() { serveErr <- server.Serve(listener) }()
	select {
	case err := <-serveErr:
		return errors.Join(err, node.Close())
	case <-ctx.Done():
	}
	// Drain the HTTP server first, because its handlers use the cache.
	drainCtx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	// The handoff may use all the time until the process is killed.
	return errors.Join(server.Shutdown(drainCtx), node.Shutdown(context.Background()))
}

// A service implements the HTTP handlers of the API.
type service struct {
	db    database
	users *peercache.Cache[User]
}

func (s *service) get(w http.ResponseWriter, r *http.Request) {
	id := r.PathValue("id")
	user, from, err := s.users.GetWithSource(r.Context(), id)
	if errors.Is(err, peercache.ErrClosed) { // shutting down; bypass the cache
		user, err = s.db.load(r.Context(), id)
	}
	switch {
	case errors.Is(err, peercache.ErrNotFound):
		http.Error(w, "no such user", http.StatusNotFound)
	case err != nil:
		http.Error(w, err.Error(), http.StatusBadGateway)
	default:
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("X-Cache", from.String())
		json.NewEncoder(w).Encode(user)
	}
}

func (s *service) put(w http.ResponseWriter, r *http.Request) {
	var user User
	if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 1<<20)).Decode(&user); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	id := r.PathValue("id")
	err := s.db.save(id, user)
	// Delete even after an error or a hang-up, because the user may have changed.
	// Once Delete returns, no instance serves the old user.
	err = errors.Join(err, s.users.Delete(context.WithoutCancel(r.Context()), id))
	// During shutdown err is ErrClosed, and the client should retry on another
	// instance.
	if err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	w.WriteHeader(http.StatusNoContent)
}

// A database is the path of a directory that contains one JSON file per user.
type database string

func (db database) file(id string) string {
	return filepath.Join(string(db), fmt.Sprintf("%x.json", id))
}

func (db database) load(_ context.Context, id string) (user User, err error) {
	time.Sleep(50 * time.Millisecond) // simulate a slow query
	data, err := os.ReadFile(db.file(id))
	if errors.Is(err, os.ErrNotExist) {
		return user, peercache.ErrNotFound
	}
	if err == nil {
		err = json.Unmarshal(data, &user)
	}
	return user, err
}

func (db database) save(id string, user User) error {
	data, err := json.Marshal(user)
	if err == nil {
		err = os.MkdirAll(string(db), 0o700)
	}
	if err == nil {
		err = os.WriteFile(db.file(id), data, 0o600)
	}
	return err
}
