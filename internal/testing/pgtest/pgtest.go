//go:build unix

// Package pgtest runs temporary PostgreSQL servers for tests. It uses the programs in the
// directory that PEERCACHE_POSTGRES names, or else the installed programs.
package pgtest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
)

// A Server listens only on a Unix socket in its directory, and trusts all connections. It is
// stopped and removed when the test ends.
type Server struct {
	Dir string // directory of the data and the socket

	t       testing.TB
	user    *syscall.Credential // user that runs the server, or nil for the current user
	running bool
}

// New starts a server with logical replication and the given lines of postgresql.conf. It
// skips the test if PostgreSQL is not installed.
func New(t testing.TB, settings ...string) *Server {
	s := newServer(t)
	s.run("initdb", "--username=postgres", "--auth=trust", "--no-locale", "--encoding=UTF8", "--no-sync")
	config := "listen_addresses=''\nfsync=off\nwal_level=logical\n" + strings.Join(settings, "\n")
	require.NoError(t, os.WriteFile(filepath.Join(s.Dir, "postgresql.conf"), []byte(config), 0o600))
	s.Start()
	return s
}

func newServer(t testing.TB) *Server {
	// The parent of t.TempDir is private, and its path can be too long for a socket.
	dir, err := os.MkdirTemp("", "peercache-pg-")
	require.NoError(t, err)
	s := &Server{Dir: dir, t: t}
	t.Cleanup(func() {
		if s.running {
			s.run("pg_ctl", "stop", "--mode=immediate")
		}
		assert.NoError(t, os.RemoveAll(dir))
	})
	if os.Geteuid() == 0 { // PostgreSQL refuses to run as root.
		const nobody = 65534
		s.user = &syscall.Credential{Uid: nobody, Gid: nobody}
		require.NoError(t, os.Chown(dir, nobody, nobody))
	}
	return s
}

// NewStandby starts a physical standby of s, whose application_name is "standby".
func (s *Server) NewStandby() *Server {
	standby := newServer(s.t)
	standby.run("pg_basebackup", "--write-recovery-conf", "--checkpoint=fast", "--no-sync",
		"--dbname", s.ConnString()+" application_name=standby")
	// The backup includes the lock of the primary's socket.
	require.NoError(s.t, os.Remove(filepath.Join(standby.Dir, ".s.PGSQL.5432.lock")))
	standby.Start()
	return standby
}

// ConnString returns the connection string of the superuser.
func (s *Server) ConnString() string {
	return fmt.Sprintf("host='%s' port=5432 user=postgres dbname=postgres sslmode=disable", s.Dir)
}

// Start starts the server and waits until it accepts connections.
func (s *Server) Start() {
	s.run("pg_ctl", "start", "--log=log", "--options=-p 5432 -k "+s.Dir)
	s.running = true
}

// Stop performs a fast shutdown, which drops all connections.
func (s *Server) Stop() {
	s.run("pg_ctl", "stop", "--mode=fast")
	s.running = false
}

// Promote makes a standby the primary.
func (s *Server) Promote() { s.run("pg_ctl", "promote") }

func (s *Server) run(program string, args ...string) {
	s.t.Helper()
	path, err := exec.LookPath(filepath.Join(os.Getenv("PEERCACHE_POSTGRES"), "initdb"))
	if err != nil { // Debian does not put the programs on the PATH.
		paths, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
		if len(paths) == 0 || os.Getenv("PEERCACHE_POSTGRES") != "" {
			external.Missing(s.t, "PostgreSQL is not installed")
		}
		path = paths[len(paths)-1]
	}
	path, err = filepath.EvalSymlinks(path) // The PATH may have links to only some of the programs.
	require.NoError(s.t, err)
	cmd := exec.Command(filepath.Join(filepath.Dir(path), program), append([]string{"-D", s.Dir}, args...)...)
	cmd.Dir, cmd.SysProcAttr = s.Dir, &syscall.SysProcAttr{Credential: s.user}
	out, err := cmd.CombinedOutput()
	require.NoError(s.t, err, "%s: %s", program, out)
}
