// Package status shows a cluster to the people who run it: a page that any member serves for all, its
// data as JSON, and a variable for package expvar.
//
//	mux.Handle("/debug/cache", status.Handler(node, status.Options{}))
//
// The page says what is wrong and what to do, and shows members, shards, caches, hot keys and the
// last events. It is live, and works without JavaScript by being loaded again. While nobody looks it
// costs a node nothing.
package status

import (
	"bytes"
	"context"
	"embed"
	"encoding/json"
	"fmt"
	"hash/fnv"
	"html/template"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/report"
)

const (
	every     = time.Second            // between two looks
	staleness = 10 * time.Second       // after which a look says nothing of what happens per second
	firstLook = 250 * time.Millisecond // between the two that are taken then
	// streamTime bounds one stream of events. The browser begins the next by itself.
	streamTime = 5 * time.Minute
	writeTime  = 10 * time.Second
)

// Options say what a page may show.
type Options struct {
	// Keys shows the names of hot keys. Without it their hashes are shown: keys may say something
	// of a program's users.
	Keys bool
}

// Handler returns a page that shows the whole cluster, for any path: nothing else is below it. It
// asks all members for 100 ms, at most once a second however many look, and shows those that do not
// answer as absent. With "Accept: application/json", or ?json, it answers with a [report.Cluster];
// with ?cache=C&key=K beside that, with the [report.Holder] of each member that holds a key.
//
// Whoever reaches the handler sees everything: names, addresses and sizes, but no values. It asks for
// no password.
func Handler(node *peercache.Node, o Options) http.Handler {
	return &page{node: node, options: o, colours: make(map[string]int), closing: make(map[*http.Server]chan struct{})}
}

// A page shows one cluster to all who look.
type page struct {
	node    *peercache.Node
	options Options

	mu          sync.Mutex // held while members are asked
	at          time.Time  // guarded by mu; when now was made
	now, before *report.Cluster
	colours     map[string]int // guarded by mu; of members, by Member.ID

	closingMu sync.Mutex
	closing   map[*http.Server]chan struct{} // guarded by closingMu; closed when a server shuts down
}

//go:embed page.html page.css page.js icon.svg
var files embed.FS

// An asset is a file beside the page.
type asset struct {
	text []byte
	kind string
	tag  string // changes with the text
}

var assets = func() map[string]asset {
	all := make(map[string]asset)
	for name, kind := range map[string]string{"page.css": "text/css", "page.js": "text/javascript", "icon.svg": "image/svg+xml"} {
		text, err := files.ReadFile(name)
		if err != nil {
			panic(err)
		}
		sum := fnv.New32a()
		sum.Write(text)
		all[name] = asset{text, kind + "; charset=utf-8", fmt.Sprintf("%08x", sum.Sum32())}
	}
	return all
}()

// ServeHTTP answers GET and HEAD. All that belongs to the page is told apart by the query, so that it
// works under any path.
func (p *page) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	head := w.Header()
	head.Set("Content-Security-Policy", "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'")
	head.Set("X-Content-Type-Options", "nosniff")
	head.Set("Referrer-Policy", "no-referrer") // the address may have a key
	head.Set("Cross-Origin-Resource-Policy", "same-origin")
	head.Set("Cache-Control", "no-store")
	head.Set("Vary", "Accept")
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		head.Set("Allow", "GET, HEAD")
		http.Error(w, "only GET and HEAD", http.StatusMethodNotAllowed)
		return
	}
	query := r.URL.Query()
	a, isAsset := assets[query.Get("file")]
	switch {
	case isAsset:
		head.Set("Content-Type", a.kind)
		head.Set("Cache-Control", "max-age=31536000, immutable") // another text has another address
		w.Write(a.text)
	case query.Has("live"):
		p.stream(w, r, query)
	case query.Has("json") || strings.Contains(r.Header.Get("Accept"), "application/json"):
		p.serveJSON(w, r, query)
	default:
		p.servePage(w, r, query)
	}
}

func (p *page) serveJSON(w http.ResponseWriter, r *http.Request, query url.Values) {
	var told any
	if query.Has("key") {
		told = p.node.InspectKey(r.Context(), query.Get("cache"), query.Get("key"))
	} else {
		told = p.look(r.Context()).now
	}
	text, err := json.Marshal(told)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.Write(append(text, '\n'))
}

func (p *page) servePage(w http.ResponseWriter, r *http.Request, query url.Values) {
	var text bytes.Buffer
	if err := pageTemplate.ExecuteTemplate(&text, "page", p.view(r.Context(), query)); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.Write(text.Bytes())
}

// A look is what was found now, and a moment before.
type look struct {
	now, before *report.Cluster
	colours     []int // of now.Members
}

// look returns reports that are at most a second old.
func (p *page) look(ctx context.Context) look {
	p.mu.Lock()
	defer p.mu.Unlock()
	if age := time.Since(p.at); p.now == nil || age >= every*9/10 {
		// One who goes away does not spoil it for the others.
		ctx = context.WithoutCancel(ctx)
		if p.now == nil || age > staleness {
			p.now = p.node.Report(ctx, report.Options{Keys: p.options.Keys})
			time.Sleep(firstLook)
		}
		p.before, p.now = p.now, p.node.Report(ctx, report.Options{Keys: p.options.Keys})
		p.at = time.Now()
		p.colour()
	}
	l := look{now: p.now, before: p.before, colours: make([]int, len(p.now.Members))}
	for i, m := range p.now.Members {
		l.colours[i] = p.colours[m.ID]
	}
	return l
}

// colour gives each member a number that it keeps, the least that is free. p.mu is held.
func (p *page) colour() {
	taken := make(map[int]bool)
	here := make(map[string]bool)
	for _, m := range p.now.Members {
		here[m.ID] = true
	}
	for id, c := range p.colours {
		if here[id] {
			taken[c] = true
		} else {
			delete(p.colours, id)
		}
	}
	next := 0
	members := slices.SortedStableFunc(slices.Values(p.now.Members), func(a, b report.Member) int { return natural(a.Name, b.Name) })
	for _, m := range members {
		if _, ok := p.colours[m.ID]; ok {
			continue
		}
		for taken[next] {
			next++
		}
		p.colours[m.ID], taken[next] = next, true
	}
}

// parts are the sections of the page that change by themselves.
var parts = []string{"head", "verdict", "sums", "members", "ring", "caches", "hot", "events", "found", "traffic"}

// stream tells a browser once a second which parts of the page have changed.
func (p *page) stream(w http.ResponseWriter, r *http.Request, query url.Values) {
	w.Header().Set("Content-Type", "text/event-stream")
	if r.Method == http.MethodHead {
		return
	}
	out := http.NewResponseController(w)
	ctx, cancel := context.WithTimeout(r.Context(), streamTime)
	defer cancel()
	closing := p.closingOf(r)
	clock := time.NewTicker(every)
	defer clock.Stop()
	sent := make(map[string]string)
	for {
		out.SetWriteDeadline(time.Now().Add(writeTime)) // not all writers have one
		if err := p.tell(ctx, w, query, sent); err != nil || out.Flush() != nil {
			return
		}
		select {
		case <-clock.C:
		case <-closing:
			return
		case <-ctx.Done():
			return
		}
	}
}

// tell writes the parts that are not as they were sent last, and then that all is told.
func (p *page) tell(ctx context.Context, w http.ResponseWriter, query url.Values, sent map[string]string) error {
	v := p.view(ctx, query)
	var text bytes.Buffer
	for _, part := range parts {
		text.Reset()
		if err := pageTemplate.ExecuteTemplate(&text, part, v); err != nil {
			return err
		}
		if html := text.String(); html != sent[part] {
			sent[part] = html
			data, err := json.Marshal(html)
			if err != nil {
				return err
			}
			if _, err := fmt.Fprintf(w, "event: part\ndata: {\"id\":%q,\"html\":%s}\n\n", part, data); err != nil {
				return err
			}
		}
	}
	_, err := fmt.Fprint(w, "event: told\ndata:\n\n")
	return err
}

// closingOf returns a channel that is closed when the server of a request shuts down: that waits for
// all requests, and this one would not end.
func (p *page) closingOf(r *http.Request) <-chan struct{} {
	server, ok := r.Context().Value(http.ServerContextKey).(*http.Server)
	if !ok {
		return nil
	}
	p.closingMu.Lock()
	defer p.closingMu.Unlock()
	closing := p.closing[server]
	if closing == nil {
		closing = make(chan struct{})
		p.closing[server] = closing
		server.RegisterOnShutdown(sync.OnceFunc(func() { close(closing) }))
	}
	return closing
}

var pageTemplate = template.Must(template.New("").Funcs(functions).ParseFS(files, "page.html"))
