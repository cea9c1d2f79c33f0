package process

import (
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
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
	program := regexp.MustCompile("(?s)```go\n(.*?)```").FindSubmatch(text)
	require.NotNil(t, program)
	dir := t.TempDir()
	source, users := filepath.Join(dir, "main.go"), filepath.Join(dir, "users")
	require.NoError(t, os.WriteFile(source, program[1], 0o600))
	out, err := exec.Command("go", "build", "-o", users, source).CombinedOutput()
	require.NoError(t, err, "%s", out)

	var processes []*exec.Cmd
	for _, number := range []string{"1", "2"} {
		p := exec.Command(users, number)
		require.NoError(t, p.Start())
		defer p.Wait()
		defer p.Process.Kill()
		processes = append(processes, p)
	}
	ask := func(method, url, answer string) {
		t.Helper()
		var body []byte
		// Retry until both processes are listening and have formed a cluster.
		require.Eventually(t, func() bool {
			q, err := http.NewRequest(method, "http://127.0.0.1:"+url, nil)
			require.NoError(t, err)
			reply, err := http.DefaultClient.Do(q)
			if err != nil {
				return false
			}
			defer reply.Body.Close()
			body, _ = io.ReadAll(reply.Body)
			return regexp.MustCompile(answer).Match(body)
		}, 20*time.Second, 20*time.Millisecond, "%s", answer)
	}
	ask("GET", "8601/0", "404")
	ask("GET", "8602/1", "from: near")
	ask("GET", "8601/42", "user number 42")
	ask("GET", "8602/42", "from: near")
	ask("DELETE", "8601/42", "deleted on all peers")
	ask("GET", "8602/42", "from: (load|peer)")
	ask("GET", "8601/7", "user number 7")
	require.NoError(t, processes[0].Process.Kill())
	ask("GET", "8602/7", "from: (store|near)")
	require.NoError(t, processes[1].Process.Signal(os.Interrupt))
	require.NoError(t, processes[1].Wait())
}
