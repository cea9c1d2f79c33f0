package main

import (
	"bytes"
	"context"
	"encoding/xml"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
)

func TestServiceWritesChartAndProfile(t *testing.T) {
	if !canShareMemory {
		t.Skip("shared memory is unavailable")
	}
	t.Parallel()
	chart := filepath.Join(t.TempDir(), "service.svg")
	profile := filepath.Join(t.TempDir(), "cpu.prof")
	var out, diag bytes.Buffer
	if err := command(t.Context(), []string{
		"-only", "service", "-quick", "-rounds", "1", "-against", "none", "-v",
		"-service-rows", "10", "-service-profile", profile, "-chart", chart,
	}, &out, &diag); err != nil {
		t.Fatal(err, diag.String())
	}
	if !strings.Contains(diag.String(), " 0 stale, 0 failed") {
		t.Errorf("peercache had stale reads or failures:\n%s", &diag)
	}
	svg, err := os.ReadFile(chart)
	if err != nil || xml.Unmarshal(svg, new(struct{})) != nil || !bytes.Contains(svg, []byte("10% writes")) {
		t.Errorf("invalid chart: %v\n%s", err, svg)
	}
	if data, err := os.ReadFile(profile); len(data) == 0 {
		t.Errorf("no profile was written: %v", err)
	}
}

// A laggingCache returns the visible version, regardless of later writes.
type laggingCache struct {
	serviceCache
	visible, written uint32
}

func (c *laggingCache) get(context.Context, string) (uint32, error) { return c.visible, nil }

func (c *laggingCache) set(_ context.Context, _ string, v account) error {
	c.written = v.Version
	return nil
}

func TestCallerCountsStaleReads(t *testing.T) {
	cache := new(laggingCache)
	c := &caller{serviceMember: &serviceMember{cache: cache, keys: []string{"key"}, shared: &sharedState{
		versions:     make([]atomic.Uint32, 1),
		acknowledged: make([]atomic.Uint32, 1),
		locked:       make([]atomic.Uint32, 1),
		sequence:     []uint32{0},
	}}}
	c.read(t.Context())
	c.write(t.Context())
	c.read(t.Context()) // stale
	cache.visible = cache.written
	c.read(t.Context())
	if c.counts.Reads != 3 || c.counts.Writes != 1 || c.counts.Stale != 1 {
		t.Fatalf("got %+v, want 3 reads, 1 write and 1 stale read", c.counts)
	}
}

func TestServiceRowsFlag(t *testing.T) {
	const list = "0/absent,0.5x10,1@10000,incr7,limit9,0/sessions"
	var rows rowsFlag
	want := rowsFlag{
		{0, 5, 0, 0, "absent"}, {0.5, 10, 0, 0, ""}, {1, 5, 10_000, 0, ""}, {0, 5, 0, 7, ""},
		{0, 5, 0, 9, "limiter"}, {0, 5, 0, 0, "sessions"},
	}
	if err := rows.Set(list); err != nil || !slices.Equal(rows, want) || rows.String() != list {
		t.Fatal(rows, err)
	}
	for _, bad := range []string{"", "101", "1x0", "1@", "1@5x3", "limit0", "0/limiter"} {
		if rows.Set(bad) == nil {
			t.Errorf("-service-rows accepted %q", bad)
		}
	}
}
