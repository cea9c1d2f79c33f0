package main

import (
	"bytes"
	"encoding/json"
	"io/fs"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/long"
)

// A terminal is a buffer that claims to be a character device.
type terminal struct{ bytes.Buffer }

func (*terminal) Stat() (fs.FileInfo, error) {
	return fstest.MapFS{"tty": {Mode: fs.ModeDevice | fs.ModeCharDevice}}.Stat("tty")
}

func TestControlCharactersAreEscaped(t *testing.T) {
	long.Medium(t)
	t.Chdir(t.TempDir())
	t.Setenv("TERM", "dumb") // disables the progress bar, but not the escaping

	const name = "odd\x1b[0m\u009b0m\u202c" // sequences that only reset attributes
	const value = name + "\xff\r\n"
	node := startNode(t, peercache.Config{Name: name, Zone: name, Listen: "127.0.0.1:0"})
	cache := newCache(t, node, name, peercache.Options[string]{})
	require.NoError(t, cache.SetMany(t.Context(), map[string]string{name: value, "two\nlines": ""}))
	join := " -join " + node.Addr()
	target := join + " -cache " + name
	succeed(t, "backup -o all.pcs"+join)

	for _, line := range []string{
		"get " + name + target, "keys" + target, "keys -o json" + target, "owners k" + target, "status" + join,
		"cat -values all.pcs", "cat -o json all.pcs", "verify " + name,
	} {
		var out terminal
		run(t.Context(), strings.Fields(line), nil, &out, &out)
		require.Contains(t, out.String(), `odd\`, "%q", line)
		require.False(t, strings.ContainsAny(out.String(), "\x1b\u009b\u202c\r"), "%q: %q", line, out.String())
		require.NotContains(t, out.String(), "\xff", line)
	}
	var out terminal
	require.Equal(t, 2, run(t.Context(), strings.Fields("backup -o -"+join), nil, &out, &out))

	// Programs can recover the exact bytes.
	require.Equal(t, value+"\n", succeed(t, "get "+name+target))
	require.ElementsMatch(t, []string{strconv.Quote(name), `"two\nlines"`}, strings.Fields(succeed(t, "keys"+target)))
	var listed []string
	require.NoError(t, json.Unmarshal([]byte(succeed(t, "keys -o json"+target)), &listed))
	require.Contains(t, listed, name)
}
