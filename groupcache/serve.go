package groupcache

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"strings"

	pb "github.com/golang/groupcache/groupcachepb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"

	"github.com/peercache/peercache/internal/base/task"
)

// ServeHTTP handles requests under the pool's base path. It upgrades cluster
// connections from peers, and it serves GET {BasePath}{group}/{key} for
// processes that still run golang/groupcache. If a Secret is set, those GET
// requests require [HTTPPool.AllowOld].
//
// ServeHTTP panics if the request path is outside the base path, which means
// that the pool is mounted in the wrong place.
func (p *HTTPPool) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if !strings.HasPrefix(r.URL.Path, p.opts.BasePath) {
		panic("HTTPPool serving unexpected path: not under " + p.opts.BasePath) // The path may contain a key.
	}
	if strings.HasPrefix(r.Header.Get("Upgrade"), "peercache/") {
		p.serveUpgrade(w, r)
		return
	}
	if p.rejectSelfRequest(w, r) {
		return
	}
	if err := p.checkLegacyAllowed(); err != nil {
		http.Error(w, err.Error(), http.StatusForbidden)
		return
	}
	name, key, ok := splitPath(r.URL, p.opts.BasePath)
	if !ok {
		http.Error(w, "bad request", http.StatusBadRequest)
		return
	}
	group := p.r.group(name)
	if group == nil {
		http.Error(w, "no such group: "+name, http.StatusNotFound)
		return
	}
	group.Stats.ServerRequests.Add(1)
	ctx := r.Context()
	if p.Context != nil {
		ctx = p.Context(r)
	}
	var value []byte
	if err := group.getForLegacyPeer(ctx, key, AllocatingByteSliceSink(&value)); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	body, err := proto.Marshal(protoadapt.MessageV2Of(&pb.GetResponse{Value: value}))
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/x-protobuf")
	w.Write(body)
}

// checkLegacyAllowed returns an error if the legacy protocol is disabled, which
// is the case when a Secret is set and AllowOld is false.
func (p *HTTPPool) checkLegacyAllowed() error {
	if !p.hasSecret.Load() || p.AllowOld {
		return nil
	}
	return errors.New("groupcache: unauthenticated golang/groupcache requests are disabled " +
		"because the pool has a Secret; set HTTPPool.AllowOld to allow them")
}

// splitPath extracts the group name and key from a request URL. The
// golang/groupcache client uses query escaping for both, so a space arrives as
// "+" and a plus sign as "%2B". Unlike the golang/groupcache server, splitPath
// decodes "+" back to a space.
func splitPath(u *url.URL, base string) (group, key string, ok bool) {
	escaped := u.EscapedPath()
	rest, found := strings.CutPrefix(escaped, base)
	if !found {
		// The client percent-encoded characters of the base path, so the prefix
		// did not match. Remove the prefix from the decoded path instead.
		rest = (&url.URL{Path: u.Path[len(base):]}).EscapedPath()
	}
	group, key, ok = strings.Cut(rest, "/")
	if !ok {
		return "", "", false
	}
	group, err := url.QueryUnescape(group)
	if err != nil {
		return "", "", false
	}
	key, err = url.QueryUnescape(key)
	return group, key, err == nil
}

// serveUpgrade passes a peer's upgrade request to the member node.
func (p *HTTPPool) serveUpgrade(w http.ResponseWriter, r *http.Request) {
	node := p.inbound.Load()
	if node == nil {
		http.Error(w, "groupcache: this process is not a cluster member", http.StatusNotFound)
		return
	}
	rest := r.URL.Path[len(p.opts.BasePath):]
	nodeURL := *r.URL
	// Restore any path prefix that a wrapping handler has stripped.
	nodeURL.Path = p.nodePath() + rest
	nodeURL.RawPath = ""
	nodeReq := *r
	nodeReq.URL = &nodeURL
	node.ServeHTTP(w, &nodeReq)
}

// contextFor returns the context for a load that a peer requested over an
// upgraded connection. Such a load has no HTTP request, so contextFor builds
// one in the format of golang/groupcache and passes it to [HTTPPool.Context].
// The values of the resulting context are added to loadCtx.
func (p *HTTPPool) contextFor(loadCtx context.Context, group, key string) context.Context {
	u := &url.URL{
		Path:    p.opts.BasePath + group + "/" + key,
		RawPath: p.opts.BasePath + url.QueryEscape(group) + "/" + url.QueryEscape(key),
	}
	r := (&http.Request{
		Method: http.MethodGet, URL: u, Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1,
		Header: make(http.Header), Body: http.NoBody, RequestURI: u.RequestURI(),
	}).WithContext(loadCtx)
	return task.WithValuesOf(loadCtx, p.Context(r))
}
