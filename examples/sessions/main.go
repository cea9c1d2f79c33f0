// Sessions stores the login sessions of a web application in the application's
// own memory. A user who logs in on one instance is logged in on all of them,
// and stays logged in if that instance crashes. Idle sessions expire.
//
// The program runs two instances in one process and simulates a browser that
// visits them.
package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"time"

	"github.com/peercache/peercache"
)

const idleTimeout = 2 * time.Second // a real application might use 30 minutes

// A Session is the server-side state of a logged-in user.
type Session struct {
	User  string
	Since time.Time
}

// An app is one instance of the web application.
type app struct{ sessions *peercache.Cache[Session] }

func newApp(node *peercache.Node) (*app, error) {
	// The cache has no loader because it is the only place where sessions are
	// stored. A read on any instance resets the IdleTTL timer.
	sessions, err := peercache.New(node, "sessions", peercache.Options[Session]{
		TTL:     24 * time.Hour,
		IdleTTL: idleTimeout,
	})
	return &app{sessions}, err
}

func (a *app) login(w http.ResponseWriter, r *http.Request) {
	id := rand.Text()
	if err := a.sessions.Set(r.Context(), id, Session{r.FormValue("user"), time.Now()}); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	http.SetCookie(w, &http.Cookie{
		Name:     "session",
		Value:    id,
		Path:     "/",
		HttpOnly: true,
		SameSite: http.SameSiteLaxMode,
	})
	fmt.Fprint(w, "welcome")
}

func (a *app) home(w http.ResponseWriter, r *http.Request) {
	cookie, err := r.Cookie("session")
	var s Session
	if err == nil {
		s, err = a.sessions.Get(r.Context(), cookie.Value)
	}
	switch {
	case errors.Is(err, http.ErrNoCookie), errors.Is(err, peercache.ErrNotFound):
		fmt.Fprint(w, "please log in")
	case err != nil:
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
	default:
		fmt.Fprint(w, "hello ", s.User)
	}
}

func (a *app) logout(w http.ResponseWriter, r *http.Request) {
	if cookie, err := r.Cookie("session"); err == nil {
		if err := a.sessions.Delete(r.Context(), cookie.Value); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
	}
	fmt.Fprint(w, "bye")
}

func (a *app) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	mux := http.NewServeMux()
	mux.HandleFunc("/login", a.login)
	mux.HandleFunc("/logout", a.logout)
	mux.HandleFunc("/", a.home)
	mux.ServeHTTP(w, r)
}

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	ctx := context.Background()
	first, err := peercache.Start(ctx, peercache.Config{Name: "first", Listen: "127.0.0.1:0"})
	if err != nil {
		return err
	}
	defer first.Close()
	second, err := peercache.Start(ctx, peercache.Config{
		Name: "second", Listen: "127.0.0.1:0", Join: []string{first.Addr()},
		// Discard the warning that this node logs after it loses its only peer.
		Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return err
	}
	defer second.Close()
	if err := second.WaitMembers(ctx, 2); err != nil {
		return err
	}
	urls := make(map[string]string)
	for name, node := range map[string]*peercache.Node{"first": first, "second": second} {
		a, err := newApp(node)
		if err != nil {
			return err
		}
		server := httptest.NewServer(a)
		defer server.Close()
		urls[name] = server.URL
	}
	jar, err := cookiejar.New(nil)
	if err != nil {
		return err
	}
	browser := &http.Client{Jar: jar}
	visit := func(label, process, path, want string) error {
		resp, err := browser.Get(urls[process] + path)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		text := make([]byte, 100)
		n, _ := resp.Body.Read(text)
		fmt.Printf("%-45s %-8s %s\n", label, process, text[:n])
		if string(text[:n]) != want {
			return fmt.Errorf("unexpected response; want %q", want)
		}
		return nil
	}
	steps := []func() error{
		func() error { return visit("Ada visits the site", "first", "/", "please log in") },
		func() error { return visit("Ada logs in", "first", "/login?user=Ada", "welcome") },
		func() error { return visit("she visits the other instance", "second", "/", "hello Ada") },
		func() error { return first.Close() }, // simulate a crash; Close does no handoff
		func() error { return visit("the first instance has crashed", "second", "/", "hello Ada") },
		func() error { time.Sleep(idleTimeout + idleTimeout/4); return nil },
		func() error { return visit("her idle session has expired", "second", "/", "please log in") },
	}
	for _, step := range steps {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}
