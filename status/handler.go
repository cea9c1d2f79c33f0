// Package status provides a web dashboard, a JSON endpoint and an expvar
// variable for monitoring a peercache cluster. Any member can serve the
// dashboard for the whole cluster:
//
//	mux.Handle("/debug/cache", status.Handler(node, status.Options{}))
//
// The page lists detected problems with recommended actions, and shows members,
// shards, caches, hot keys and recent events. It updates every second. Without
// JavaScript, it works as a static page that can be reloaded. The handler does
// no work while no client is viewing the page.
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
	refreshInterval = time.Second      // time between status queries
	maxSampleAge    = 10 * time.Second // maximum age of a report used to compute rates
	// warmupInterval is the delay between the first two reports after an idle
	// period. Two reports are needed to compute rates.
	warmupInterval = 250 * time.Millisecond
	// maxStreamDuration limits the lifetime of a server-sent event stream. The
	// browser reconnects automatically.
	maxStreamDuration = 5 * time.Minute
	writeTimeout      = 10 * time.Second
)

// Options configures the status page.
type Options struct {
	// Keys shows the names of hot keys, and the text of loader errors, which
	// may contain keys. By default, only the hashes of hot keys are shown,
	// because keys may contain personal data.
	Keys bool

	// KeysOf restricts Keys, and the lookup of a key, to the named caches. The
	// page still shows the statistics of all caches. If KeysOf is empty, there is
	// no restriction.
	KeysOf []string
}

// allows reports whether KeysOf lets the page reveal the keys of a cache.
func (o *Options) allows(cache string) bool {
	return len(o.KeysOf) == 0 || slices.Contains(o.KeysOf, cache)
}

// restrict removes the keys and loader errors of the caches outside KeysOf from r.
func (o *Options) restrict(r *report.Cluster) {
	if !o.Keys || len(o.KeysOf) == 0 {
		return
	}
	for _, m := range r.Members {
		if m.Node == nil {
			continue
		}
		for _, c := range m.Node.Caches {
			if o.allows(c.Name) {
				continue
			}
			for i := range c.Hot {
				c.Hot[i].Key = nil
			}
			for _, f := range []*report.Failure{
				c.LastStaleHit, c.LastRefreshError, c.LastEncodeError, c.LastDecodeError, c.LastTooLarge,
			} {
				if f != nil {
					f.Error = ""
				}
			}
		}
	}
	r.Caches = report.Sum(r.Members)
	r.Problems = report.Diagnose(r)
}

// Handler returns an HTTP handler that serves the status page for node's
// cluster. It ignores the request path, so it can be mounted anywhere.
//
// The handler queries all members about once per second at most, regardless of
// the number of clients. Members that do not respond within 100 ms are marked
// as not responding.
//
// If the request has an "Accept: application/json" header or a json query
// parameter, the response is a [report.Cluster] in JSON. If such a request also
// has the parameters cache=C&key=K, the response is a list with a
// [report.Holder] for each member that stores the key.
//
// The handler performs no authentication. It exposes member names, addresses
// and sizes, but never cached values.
func Handler(node *peercache.Node, o Options) http.Handler {
	o.KeysOf = slices.Clone(o.KeysOf)
	return &page{
		node:    node,
		options: o,
		colours: make(map[string]int),
		closing: make(map[*http.Server]chan struct{}),
	}
}

// A page is the status page handler. All clients share its cached reports.
type page struct {
	node    *peercache.Node
	options Options

	mu          sync.Mutex // held for the duration of a status query
	sampledAt   time.Time  // time of the latest report; guarded by mu
	now, before *report.Cluster
	responses   map[string]responses // by Member.ID; guarded by mu; replaced, never modified
	colours     map[string]int       // colour index by Member.ID; guarded by mu

	closingMu sync.Mutex
	// closing holds one channel per HTTP server, which is closed when that
	// server shuts down. It is guarded by closingMu.
	closing map[*http.Server]chan struct{}
}

//go:embed page.html page.css page.js icon.svg
var files embed.FS

// An asset is an embedded static file that the page references.
type asset struct {
	text        []byte
	contentType string
	hash        string // content hash, used for cache busting
}

var assets = func() map[string]asset {
	all := make(map[string]asset)
	contentTypes := map[string]string{
		"page.css": "text/css",
		"page.js":  "text/javascript",
		"icon.svg": "image/svg+xml",
	}
	for name, kind := range contentTypes {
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

// ServeHTTP handles GET and HEAD requests. Assets, JSON and the event stream
// are selected by query parameters, so the handler works under any path.
func (p *page) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	head := w.Header()
	head.Set("Content-Security-Policy",
		"default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'")
	head.Set("X-Content-Type-Options", "nosniff")
	head.Set("Referrer-Policy", "no-referrer") // the URL may contain a cache key
	head.Set("Cross-Origin-Resource-Policy", "same-origin")
	head.Set("Cache-Control", "no-store")
	head.Set("Vary", "Accept")
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		head.Set("Allow", "GET, HEAD")
		http.Error(w, "method not allowed; use GET or HEAD", http.StatusMethodNotAllowed)
		return
	}
	query := r.URL.Query()
	a, isAsset := assets[query.Get("file")]
	switch {
	case isAsset:
		head.Set("Content-Type", a.contentType)
		// the URL includes the content hash
		head.Set("Cache-Control", "max-age=31536000, immutable")
		w.Write(a.text)
	case query.Has("key") && !p.options.allows(query.Get("cache")):
		http.Error(w, "this page does not look up the keys of that cache", http.StatusForbidden)
	case query.Has("live"):
		p.stream(w, r, query)
	case query.Has("json") || strings.Contains(r.Header.Get("Accept"), "application/json"):
		p.serveJSON(w, r, query)
	default:
		p.servePage(w, r, query)
	}
}

func (p *page) serveJSON(w http.ResponseWriter, r *http.Request, query url.Values) {
	var result any
	if query.Has("key") {
		result = p.node.InspectKey(r.Context(), query.Get("cache"), query.Get("key"))
	} else {
		result = p.sample(r.Context()).now
	}
	text, err := json.Marshal(result)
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

// A sample is a pair of consecutive cluster reports, from which rates are
// computed.
type sample struct {
	now, before *report.Cluster
	responses   map[string]responses // by Member.ID
	colours     []int                // colour index for each of now.Members
}

// sample returns the two most recent reports. If the latest report is due for a
// refresh (see refreshInterval), sample queries the cluster first.
func (p *page) sample(ctx context.Context) sample {
	p.mu.Lock()
	defer p.mu.Unlock()
	if age := time.Since(p.sampledAt); p.now == nil || age >= refreshInterval*9/10 {
		// The report is shared by all clients, so one client disconnecting must
		// not cancel the query.
		ctx = context.WithoutCancel(ctx)
		if p.now == nil || age > maxSampleAge {
			p.query(ctx)
			time.Sleep(warmupInterval)
		}
		p.query(ctx)
		p.sampledAt = time.Now()
		p.assignColours()
	}
	l := sample{now: p.now, before: p.before, responses: p.responses, colours: make([]int, len(p.now.Members))}
	for i, m := range p.now.Members {
		l.colours[i] = p.colours[m.ID]
	}
	return l
}

// A response is a member's status, and the time of the report that contained it.
type response struct {
	node *report.Node // nil if there was no response
	at   time.Time
}

// responses holds a member's last two responses. They outlive a missed query, so
// that the member's rates and its part of the totals do not drop to zero.
type responses struct{ now, before response }

// query collects a new report. p.mu must be held.
func (p *page) query(ctx context.Context) {
	p.before = p.now
	p.now = p.node.Report(ctx, report.Options{Keys: p.options.Keys})
	p.options.restrict(p.now)
	all := make(map[string]responses, len(p.now.Members))
	for _, m := range p.now.Members {
		r := p.responses[m.ID]
		if p.now.Time.Sub(r.now.at) > maxSampleAge {
			r = responses{}
		}
		if m.Node != nil {
			r = responses{now: response{m.Node, p.now.Time}, before: r.now}
		}
		all[m.ID] = r
	}
	p.responses = all
}

// assignColours gives each new member the lowest unused colour index. A member
// keeps its index until it leaves the cluster. p.mu must be held.
func (p *page) assignColours() {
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
	members := slices.SortedStableFunc(slices.Values(p.now.Members), func(a, b report.Member) int {
		return naturalCompare(a.Name, b.Name)
	})
	for _, m := range members {
		if _, ok := p.colours[m.ID]; ok {
			continue
		}
		for taken[next] {
			next++
		}
		p.colours[m.ID] = next
		taken[next] = true
	}
}

// parts lists the page sections that are updated live. Each name is both a
// template name and an element ID.
var parts = []string{"head", "health", "sums", "members", "ring", "caches", "hot", "events", "found", "traffic"}

// stream sends the changed page sections to the browser once per second, as
// server-sent events.
func (p *page) stream(w http.ResponseWriter, r *http.Request, query url.Values) {
	w.Header().Set("Content-Type", "text/event-stream")
	if r.Method == http.MethodHead {
		return
	}
	out := http.NewResponseController(w)
	ctx, cancel := context.WithTimeout(r.Context(), maxStreamDuration)
	defer cancel()
	closing := p.shutdownSignal(r)
	clock := time.NewTicker(refreshInterval)
	defer clock.Stop()
	sent := make(map[string]string)
	for {
		// not every ResponseWriter supports deadlines
		out.SetWriteDeadline(time.Now().Add(writeTimeout))
		if err := p.sendUpdates(ctx, w, query, sent); err != nil || out.Flush() != nil {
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

// sendUpdates writes a "part" event for each page section that has changed,
// followed by a "done" event. The sent map holds the HTML last sent for each
// section, and is updated accordingly.
func (p *page) sendUpdates(
	ctx context.Context, w http.ResponseWriter, query url.Values, sent map[string]string,
) error {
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
	_, err := fmt.Fprint(w, "event: done\ndata:\n\n")
	return err
}

// shutdownSignal returns a channel that is closed when the server handling r
// shuts down, or nil if the server is unknown. Event streams must end at that
// point, because Server.Shutdown waits for all active requests.
func (p *page) shutdownSignal(r *http.Request) <-chan struct{} {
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
