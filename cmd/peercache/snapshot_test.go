package main

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/long"
)

func TestBackup(t *testing.T) {
	const secret = "a secret of the cluster"
	node, err := peercache.Start(
		t.Context(),
		peercache.Config{Name: "one", Listen: "127.0.0.1:0", Secret: secret, Logger: slog.New(slog.DiscardHandler)},
	)
	require.NoError(t, err)
	defer node.Close()
	newItemCache(t, node, "shared")
	newItemCache(t, node, "other")
	file := filepath.Join(t.TempDir(), "cache.pcs")
	shards := strconv.Itoa(ring.Shards)
	for _, c := range []struct {
		args string // "@" stands for the snapshot file; -join and -secret are appended
		code int
		out  string // expected substrings of stdout, separated by "|"
		errs string // expected substring of stderr
	}{
		{args: "set user:1 ada"},
		{args: "set user:2 bert -ttl 1h"},
		{args: "set user:3 cora -cache other"},
		{args: "delete user:4"},
		{args: "backup -o @", errs: "3 entries and 1 tombstones in " + shards + " shards, "},
		{args: "verify @",
			out: "@ is valid: 3 entries and 1 tombstones in " + shards + " shards, |, written or loaded between "},
		{args: "verify -o json @", out: `{"entries":3,"deletes":1,"shards":` + shards + `,"bytes":`},
		{args: "cat @",
			out: "\"shared\"\t\"user:1\"\t4 B\tnever expires\n|\"shared\"\t\"user:2\"\t5 B\texpires 2|" +
				"\"other\"\t\"user:3\"\t"},
		{args: "cat -values @", out: `"bert"`},
		{args: "cat -o json @", out: `"key":"user:1","size":4,"version":"`},
		{args: "restore @", out: "0 entries restored (0 B) in |3 skipped: held\n"},
		{args: "restore -caches other @", out: "1 skipped: held"},
		{args: "delete user:1"},
		{args: "restore -dry-run @", out: "0 entries would be restored|2 skipped: held\n1 skipped: newer\n"},
		{args: "restore -o json -dry-run @",
			out: `{"entries":0,"bytes":0,"dropped":{"held":2,"newer":1},"dry_run":true}` + "\n"},
		{args: "backup -o - -caches other", out: "PCS1", errs: "-: 1 entries and 0 tombstones"},

		{args: "backup", code: 2, errs: "-o is required"},
		{args: "backup -o @ -rate fast", code: 2, errs: `-rate: invalid size "fast"`},
		{args: "backup -o @/none", code: 1, errs: "@/none.part: " + syscall.ENOTDIR.Error()},
		{args: "restore", code: 2, errs: "usage: peercache restore [FLAGS] FILE"},
		{args: "restore -loaded some @", code: 2, errs: `-loaded must be fresh, all or none, not "some"`},
		{args: "restore -caches other,shraed @", code: 1, out: "1 skipped: held", errs: `no entries of ["shraed"]`},
		{args: "restore none.pcs", code: 1, errs: "none.pcs: " + syscall.ENOENT.Error()},
	} {
		args := strings.Fields(strings.ReplaceAll(c.args, "@", file))
		args = append(args, "-secret="+secret)
		if args[0] != "verify" && args[0] != "cat" {
			args = append(args, "-join="+node.Addr())
		}
		code, out, errs := runTool(t, "", args...)
		require.Equal(t, c.code, code, "%s: %s", c.args, errs)
		for part := range strings.SplitSeq(strings.ReplaceAll(c.out, "@", file), "|") {
			require.Contains(t, out, part, c.args)
		}
		require.Contains(t, errs, strings.ReplaceAll(c.errs, "@", file), c.args)
		require.Equal(t, c.errs == "", errs == "", "%s: %s", c.args, errs)
	}

	code, out, errs := runTool(t, "", "verify", "-secret=", file)
	require.Zero(t, code, errs)
	require.Contains(t, out, "3 entries", "verify must check the whole file even without the secret")
	whole, err := os.ReadFile(file)
	require.NoError(t, err)
	code, _, errs = runTool(t, string(whole[:len(whole)/2]), "verify", "-secret="+secret, "-")
	require.Equal(t, 1, code)
	require.Contains(t, errs, "file is truncated at byte ")
	left, err := filepath.Glob(file + "*")
	require.NoError(t, err)
	require.Equal(t, []string{file}, left, "no partial files may remain")
}

func TestRestoreIntoWrittenLinearizableCacheFails(t *testing.T) {
	long.Medium(t)
	node := startNode(t, peercache.Config{Listen: "127.0.0.1:0"})
	locks := newCache(t, node, "locks", peercache.Options[string]{Consistency: peercache.Linearizable})
	require.NoError(t, locks.Set(t.Context(), "k", "v"))
	t.Chdir(t.TempDir())
	succeed(t, "backup -o locks.pcs -join "+node.Addr())
	fail(t, "restore locks.pcs -join "+node.Addr(), "restore it before clients connect")
}

func TestBar(t *testing.T) {
	var drawn bytes.Buffer
	b := &bar{out: &drawn, label: "read:", start: time.Now().Add(-2 * time.Second)}
	b.show(50<<20, 100<<20)
	require.Contains(t, drawn.String(), "read: 50 MiB, 25 MiB/s [###############...............]  50 %, 2s left")
	drawn.Reset()
	b.show(51<<20, 100<<20)
	require.Empty(t, drawn.String(), "redraws must be rate limited")
	b.end()
	b.end()
	require.Equal(t, "\r\x1b[K", drawn.String())
	b.show(100<<20, 100<<20)
	require.Equal(t, "\r\x1b[K", drawn.String())

	silent := &bar{start: time.Now()}
	silent.show(1, 2)
	silent.end()
}

func TestSizeOf(t *testing.T) {
	sizes := map[int64]string{
		0: "0 B", 999: "999 B", 1000: "1.0 KiB",
		5 << 20: "5.0 MiB", 280 << 20: "280 MiB", 3 << 40: "3.0 TiB",
	}
	for bytes, want := range sizes {
		require.Equal(t, want, sizeOf(bytes))
	}
}
