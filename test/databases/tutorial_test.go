//go:build unix

package databases

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/postgres/internal/pgtest"
)

// TestTutorial builds the program of docs/GETTING_STARTED.md, and follows the steps of
// that page. The program has fixed ports, so the subtests cannot run in parallel.
func TestTutorial(t *testing.T) {
	long.Process(t)
	t.Parallel()
	page, err := os.ReadFile("../../docs/GETTING_STARTED.md")
	require.NoError(t, err)
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	require.Len(t, blocks, 4)
	files := []string{blocks[0][1], blocks[1][1], blocks[2][1]}

	t.Run("SQLite", func(t *testing.T) { followTutorial(t, buildTutorial(t, files)) })

	t.Run("PostgreSQL", func(t *testing.T) {
		pg := pgtest.New(t)
		open := strings.Replace(blocks[3][1], "postgres://localhost/users?", pg.ConnString()+" ", 1)
		mainFile := regexp.MustCompile(`db, err := sql.Open.*\n`).ReplaceAllLiteralString(files[0], open)
		mainFile = strings.Replace(mainFile, "modernc.org/sqlite", "github.com/jackc/pgx/v5/stdlib", 1)
		program := buildTutorial(t, []string{mainFile, files[1], files[2]})
		db, err := sql.Open("pgx", pg.ConnString())
		require.NoError(t, err)
		defer db.Close()

		t.Run("steps", func(t *testing.T) { followTutorial(t, program) })
		t.Run("client hangs up", func(t *testing.T) { hangUpInTutorial(t, program, db) })
	})
}

// buildTutorial builds a program from the given files, and returns its path.
func buildTutorial(t *testing.T, files []string) string {
	dir := t.TempDir()
	program := filepath.Join(dir, "users")
	build := exec.Command("go", "build", "-o", program)
	build.Dir = "../../examples/sql" // This module requires both drivers.
	for i, text := range files {
		name := filepath.Join(dir, fmt.Sprintf("file%d.go", i))
		require.NoError(t, os.WriteFile(name, []byte(text), 0o600))
		build.Args = append(build.Args, name)
	}
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return program
}

// startTutorial starts the process with the given number, and waits until it serves requests.
func startTutorial(t *testing.T, program string, number int) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), program, fmt.Sprint(number))
	cmd.Dir = filepath.Dir(program)
	cmd.Stderr = t.Output()
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // The end of the test's context kills the process.
	isReady := func() bool { return request(t.Context(), "GET", number, "none") == notFound }
	require.Eventually(t, isReady, time.Minute, 20*time.Millisecond)
	return cmd
}

const notFound = "404 page not found"

// request asks the process with the given number for a user. It returns the body of the
// response, or the text of the error.
func request(ctx context.Context, method string, number int, user string) string {
	url := fmt.Sprintf("http://127.0.0.1:860%d/users/%s", number, user)
	req, err := http.NewRequestWithContext(ctx, method, url, nil)
	if err != nil {
		return err.Error()
	}
	req.Close = true
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	return strings.TrimSpace(string(body))
}

func followTutorial(t *testing.T, program string) {
	ctx := t.Context()
	first := startTutorial(t, program, 1)
	require.Equal(t, notFound, request(ctx, "GET", 1, "42")) // The INSERT must invalidate this result.
	require.Equal(t, "saved", request(ctx, "PUT", 1, "42?name=Ada"))
	require.Equal(t, "name is missing", request(ctx, "PUT", 1, "42"))
	second := startTutorial(t, program, 2)
	require.Equal(t, "Ada from database", request(ctx, "GET", 2, "42"))
	require.Equal(t, "Ada from cache", request(ctx, "GET", 1, "42"))
	require.Equal(t, "saved", request(ctx, "PUT", 2, "042?name=Grace"))
	require.Equal(t, "Grace from database", request(ctx, "GET", 1, "42"))
	time.Sleep(time.Second) // as on the page
	require.NoError(t, first.Process.Kill())
	require.Equal(t, "Grace from cache", request(ctx, "GET", 2, "42"))
	require.NoError(t, second.Process.Signal(syscall.SIGTERM))
	require.NoError(t, second.Wait())
}

// hangUpInTutorial checks that a write whose client hangs up at a locked row still
// invalidates the row.
func hangUpInTutorial(t *testing.T, program string, db *sql.DB) {
	ctx := t.Context()
	startTutorial(t, program, 1)
	startTutorial(t, program, 2)
	require.Equal(t, "saved", request(ctx, "PUT", 1, "7?name=old"))
	lock, err := db.BeginTx(ctx, nil)
	require.NoError(t, err)
	_, err = lock.Exec("SELECT 1 FROM users WHERE id = 7 FOR UPDATE")
	require.NoError(t, err)

	clientCtx, hangUp := context.WithCancel(ctx)
	defer hangUp()
	response := make(chan string, 1)
	go func() { response <- request(clientCtx, "PUT", 1, "7?name=new") }()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		var waiting int
		err := db.QueryRow("SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'").Scan(&waiting)
		require.NoError(t, err)
		require.Equal(t, 1, waiting)
	}, time.Minute, 10*time.Millisecond)
	hangUp()
	require.Contains(t, <-response, context.Canceled.Error())

	require.Equal(t, "old from database", request(ctx, "GET", 2, "7"))
	require.NoError(t, lock.Rollback())
	isNew := func() bool { return strings.HasPrefix(request(ctx, "GET", 2, "7"), "new") }
	require.Eventually(t, isNew, time.Minute, 10*time.Millisecond)
}
