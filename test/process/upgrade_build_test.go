//go:build unix

package process

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/baseline"
)

// unknownField is an optional field that only the next release defines.
const unknownField = "\x7f\x03new"

// A patch inserts text into a source file, after an anchor that must occur exactly
// once. If the anchor is empty, the text is a new file.
type patch struct{ file, anchor, text string }

// nextRelease returns the patches that turn the current code into an imaginary next
// release. That release follows "Changing the protocol" in docs/design/wire-protocol.md. Its
// feature is a critical frame field in direct requests and their replies.
func nextRelease() []patch {
	const (
		fields     = "internal/model/wire/fields.go"
		call       = "internal/network/peer/call.go"
		useFeature = "\nreq.Fields.Feature = p.mayUseFeature(r, req.Op)"
		echo       = "\nreply.Fields.Feature = req.Fields.Feature"
	)
	optional := func(variable string) string { return fmt.Sprintf("\n%s = %q", variable, unknownField) }
	return []patch{
		// Rule 1: optional fields are always sent.
		{call, "req.Fields.Clock = p.HLC.Reading()", optional("req.Fields.Extensions")},
		{"internal/engine/read/fastpath.go", "Body: *buffer}", optional("req.Fields.Extensions")},
		{"internal/network/peer/inbound.go", "Fields.Clock = in.HLC.Reading()", optional("reply.Fields.Extensions")},
		{"internal/engine/replication/coordinator.go", "req.OpID = newOperationID()", optional("req.Extensions")},
		{"heartbeat.go", "protocol.Supported(),", fmt.Sprintf("\nUnknown: %q,", unknownField)},

		// Rule 2: a critical field needs a new version.
		{"internal/model/protocol/versions.go", fmt.Sprint("MaxVersion = ", protocol.MaxVersion), " + 1"},
		{fields, "type Fields struct {", "\nFeature bool"},
		{fields, "n := len(f.Extensions)", "\nif f.Feature { n += 2 }"},
		{fields, "dst = f.appendTrace(dst)\n\t}", "\nif f.Feature { dst = append(dst, 126|tagCritical, 0) }"},
		{fields, "f.TagSeq = v", "\ncase 126: f.Feature = true"},

		// Rule 3: each attempt checks the view.
		{"internal/network/peer/next_release.go", "", `package peer
			import "github.com/peercache/peercache/internal/model/protocol"
			func (p *Pool) mayUseFeature(to *Peer, op uint8) bool {
				v := p.View.Load()
				_, inView := v.Find(to.Incarnation)
				return v.Versions.Max >= protocol.MaxVersion && inView && op != protocol.OpForward
			}`},
		{call, "p.setRequestFields(ctx, &req)", useFeature},
		{"internal/network/peer/fastpath.go", "p.setRequestFields(ctx, &req)", useFeature},

		// Rule 4: a reply uses the feature only if the request did.
		{"peers.go", "}\n\tn.peers.Inbound.SetReplyFields(&reply)", echo},
		{"peers.go", "if ok {\n\t\tn.peers.Inbound.SetReplyFields(&reply)", echo},

		// Count the received frames that use the feature. Count rejections as well,
		// because a retry could hide them from the caller.
		{"internal/network/mux/next_release.go", "", `package mux
			import "expvar"
			var featureRequests = expvar.NewInt("feature requests")
			var featureReplies = expvar.NewInt("feature replies")
			var rejectedRequests = expvar.NewInt("rejected requests")`},
		{"internal/network/mux/inbox.go", "handleFrame(f *wire.Frame, frameErr error) error {", `
			switch {
			case f.Fields.Feature && f.Kind == wire.KindRequest: featureRequests.Add(1)
			case f.Fields.Feature: featureReplies.Add(1)
			case f.Kind == wire.KindError && f.Code == uint8(wire.CodeUnsupported): rejectedRequests.Add(1)
			}`},
	}
}

// writeOverlay applies patches to copies of the source files, and returns the path of
// a file for go build -overlay. The build cache ignores the location of the copies.
func writeOverlay(t *testing.T, patches []patch) string {
	t.Helper()
	dir := t.TempDir()
	copies := make(map[string]string)
	for i, p := range patches {
		path, err := filepath.Abs(filepath.Join("../..", p.file))
		require.NoError(t, err)
		text := p.text
		if p.anchor != "" {
			source, err := os.ReadFile(cmp.Or(copies[path], path))
			require.NoError(t, err, "a patch no longer applies; update nextRelease")
			require.Equal(t, 1, strings.Count(string(source), p.anchor),
				"a patch no longer applies: %s must contain %q once; update nextRelease", p.file, p.anchor)
			text = strings.Replace(string(source), p.anchor, p.anchor+p.text, 1)
		}
		copies[path] = filepath.Join(dir, fmt.Sprint(i, ".go"))
		require.NoError(t, os.WriteFile(copies[path], []byte(text), 0o644))
	}
	overlay, err := json.Marshal(map[string]any{"Replace": copies})
	require.NoError(t, err)
	file := filepath.Join(dir, "overlay.json")
	require.NoError(t, os.WriteFile(file, overlay, 0o644))
	return file
}

// buildMember builds testdata/member with the patches, and returns the binary's path.
func buildMember(t *testing.T, patches []patch) string {
	t.Helper()
	binary := filepath.Join(t.TempDir(), "member")
	build := exec.Command("go", "build", "-overlay", writeOverlay(t, patches), "-o", binary, "./testdata/member")
	output, err := build.CombinedOutput()
	require.NoError(t, err, "cannot build testdata/member with %d patches:\n%s", len(patches), output)
	return binary
}

// buildReleasedMember builds testdata/member with the last release, and returns the
// binary's path.
func buildReleasedMember(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(baseline.Checkout(t), "test/process/testdata/member")
	source, err := os.ReadFile("testdata/member/main.go")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "main.go"), source, 0o644))
	build := exec.Command("go", "build", "-trimpath", "-o", "member", "main.go")
	build.Dir = dir
	output, err := build.CombinedOutput()
	require.NoError(t, err, "cannot build testdata/member with release %s:\n%s", baseline.Version, output)
	return filepath.Join(dir, "member")
}

// TestNextReleasePatchesApply finds outdated patches without the cost of a build.
func TestNextReleasePatchesApply(t *testing.T) { writeOverlay(t, nextRelease()) }
