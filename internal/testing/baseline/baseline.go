// Package baseline gives tests the source code of the last release, which it
// takes from the repository's history.
package baseline

import (
	"archive/zip"
	"bytes"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
)

// The release with which the current code must be compatible.
const (
	Version         = "0.1.0"
	Commit          = "1cfc9d39aeac7c1ee8e545a1b94abd95d0d3c58f"
	ProtocolVersion = 4 // the highest that the release supports
)

// Checkout returns a temporary directory with the files of the release. It calls
// [external.Missing] if the history lacks the release, as in a shallow clone.
// Build with -trimpath in the directory, or the build cache will not be used.
func Checkout(t testing.TB) (dir string) {
	t.Helper()
	if exec.Command("git", "cat-file", "-e", Commit).Run() != nil {
		external.Missing(t, "git cannot find release "+Version+"; a shallow clone needs git fetch --unshallow")
	}
	top, err := exec.Command("git", "rev-parse", "--show-toplevel").Output()
	require.NoError(t, err)
	git := exec.Command("git", "archive", "--format=zip", Commit)
	git.Dir = strings.TrimSpace(string(top)) // In a subdirectory, git would archive only that directory.
	archive, err := git.Output()
	require.NoError(t, err)
	files, err := zip.NewReader(bytes.NewReader(archive), int64(len(archive)))
	require.NoError(t, err)
	dir = t.TempDir()
	require.NoError(t, os.CopyFS(dir, files))
	return dir
}
