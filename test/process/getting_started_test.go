package process

import (
	"bytes"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// TestGettingStarted builds the program in docs/GETTING_STARTED.md and follows
// the steps in that guide.
func TestGettingStarted(t *testing.T) {
	long.Process(t)
	text, err := os.ReadFile("../../docs/GETTING_STARTED.md")
	require.NoError(t, err)
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllSubmatch(text, -1)
	require.Len(t, blocks, 2)
	program := blocks[0][1]
	loader := blocks[1][1]
	t.Run("GetOrLoad", func(t *testing.T) { followTutorial(t, program) })
	t.Run("with Options.Load", func(t *testing.T) {
		options := []byte("Options[User]{\n")
		before, after, found := bytes.Cut(program, options)
		require.True(t, found)
		followTutorial(t, slices.Concat(before, options, loader, after))
	})
}

func followTutorial(t *testing.T, program []byte) {
	dir := t.TempDir()
	source := filepath.Join(dir, "main.go")
	users := filepath.Join(dir, "users")
	require.NoError(t, os.WriteFile(source, program, 0o600))
	out, err := exec.Command("go", "build", "-o", users, source).CombinedOutput()
	require.NoError(t, err, "%s", out)

	// request returns the body of the response, or the text of the error.
	request := func(method, url string) string {
		req, err := http.NewRequest(method, "http://127.0.0.1:"+url, nil)
		require.NoError(t, err)
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return err.Error()
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		return string(body)
	}
	var processes []*exec.Cmd
	for _, number := range []string{"1", "2"} {
		p := exec.Command(users, number)
		require.NoError(t, p.Start())
		defer p.Wait()
		defer p.Process.Kill()
		processes = append(processes, p)
		isReady := func() bool { return request("GET", "860"+number+"/ready") == "ready\n" }
		require.Eventually(t, isReady, 20*time.Second, 20*time.Millisecond)
	}

	require.Contains(t, request("GET", "8601/0"), "404 page not found")
	require.Contains(t, request("GET", "8602/0"), "404 page not found")
	require.Contains(t, request("GET", "8601/42"), "{42 user number 42} from: database")
	require.Contains(t, request("GET", "8602/42"), "{42 user number 42} from: cache")
	require.Contains(t, request("DELETE", "8601/42"), "deleted on all peers")
	require.Contains(t, request("GET", "8602/42"), "from: database")
	require.Contains(t, request("GET", "8601/7"), "user number 7")
	time.Sleep(time.Second) // as in the guide
	require.NoError(t, processes[0].Process.Kill())
	require.Contains(t, request("GET", "8602/7"), "from: cache")
	require.NoError(t, processes[1].Process.Signal(os.Interrupt))
	require.NoError(t, processes[1].Wait())
}
