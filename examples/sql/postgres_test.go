//go:build unix

package main

import (
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	_ "github.com/lib/pq"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/long"
)

// TestPostgreSQL runs the example against a PostgreSQL server, which it shuts
// down and restarts in mid-run.
func TestPostgreSQL(t *testing.T) {
	long.Process(t)
	require.NoError(t, run(t.Context(), startPostgres(t)))
}

// A postgres is a temporary PostgreSQL server. It listens only on a Unix socket
// in its data directory.
type postgres struct {
	t      *testing.T
	binDir string
	dir    string              // data directory
	user   *syscall.Credential // user that runs the server, or nil for the current user
	db     *sql.DB
	server *exec.Cmd // nil while the server is stopped
}

// startPostgres creates and starts a server, which is removed when the test
// ends. It skips the test if PostgreSQL is not installed.
func startPostgres(t *testing.T) *postgres {
	p := &postgres{t: t, binDir: findPostgres(t)}
	// The parent of t.TempDir is private, and its path can be too long for a socket.
	dir, err := os.MkdirTemp("", "peercache-pg-")
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, os.RemoveAll(dir)) })
	p.dir = dir
	if os.Geteuid() == 0 { // PostgreSQL refuses to run as root.
		p.user = lookupUser(t, "nobody")
		require.NoError(t, os.Chown(dir, int(p.user.Uid), int(p.user.Gid)))
	}
	out, err := p.command("initdb", "--username=shop", "--auth=trust", "--no-locale", "--no-sync").CombinedOutput()
	require.NoError(t, err, "%s", out)

	p.db, err = sql.Open("postgres", fmt.Sprintf("host='%s' port=5432 user=shop dbname=postgres sslmode=disable", dir))
	require.NoError(t, err)
	t.Cleanup(func() {
		assert.NoError(t, p.db.Close())
		assert.NoError(t, p.Stop())
	})
	require.NoError(t, p.Start())
	return p
}

// findPostgres returns the directory of the server's programs. Debian does not
// put them on the PATH.
func findPostgres(t *testing.T) string {
	if path, err := exec.LookPath("initdb"); err == nil {
		return filepath.Dir(path)
	}
	paths, err := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	require.NoError(t, err)
	if len(paths) == 0 {
		external.Missing(t, "PostgreSQL is not installed")
	}
	return filepath.Dir(paths[len(paths)-1])
}

func lookupUser(t *testing.T, name string) *syscall.Credential {
	u, err := user.Lookup(name)
	require.NoError(t, err)
	uid, err := strconv.Atoi(u.Uid)
	require.NoError(t, err)
	gid, err := strconv.Atoi(u.Gid)
	require.NoError(t, err)
	return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
}

// command returns a command that runs one of the server's programs on the data
// directory.
func (p *postgres) command(name string, args ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(p.binDir, name), append([]string{"-D", p.dir}, args...)...)
	cmd.Dir, cmd.SysProcAttr = p.dir, &syscall.SysProcAttr{Credential: p.user}
	return cmd
}

func (p *postgres) DB() *sql.DB { return p.db }

// Start starts the server and waits until it accepts connections.
func (p *postgres) Start() error {
	server := p.command("postgres", "-k", p.dir, "-p", "5432",
		"-c", "listen_addresses=", "-c", "fsync=off", "-c", "log_min_messages=panic")
	server.Stderr = p.t.Output()
	if err := server.Start(); err != nil {
		return err
	}
	p.server = server
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		if err := p.db.Ping(); err == nil || time.Now().After(deadline) {
			return err
		}
	}
}

// Stop requests a fast shutdown, which drops all connections, and waits until
// the server has exited.
func (p *postgres) Stop() error {
	server := p.server
	if server == nil {
		return nil
	}
	p.server = nil
	if err := server.Process.Signal(os.Interrupt); err != nil {
		return err
	}
	return server.Wait()
}
