//go:build unix

// Package pgtest runs temporary PostgreSQL servers for tests. It uses the programs in the
// directory that PEERCACHE_POSTGRES names, or else the installed programs.
//
// The tests of this module must not import the internal packages of the root module. A
// user's "go mod tidy" resolves their imports, possibly in a newer release of that module.
package pgtest

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// SkipUnlessSelected skips the test unless PEERCACHE_TESTS selects the tests that run real
// processes.
func SkipUnlessSelected(t testing.TB) {
	t.Helper()
	if kind := os.Getenv("PEERCACHE_TESTS"); kind != "process" && kind != "all" {
		t.Skip("process test; set PEERCACHE_TESTS=process to run it")
	}
}

// ReserveAddrs returns count addresses on 127.0.0.1, on which servers can listen any number
// of times. Until the test ends, an open connection keeps the system from assigning their
// ports to other sockets.
func ReserveAddrs(t testing.TB, count int) []string {
	addrs := make([]string, count)
	for i := range addrs {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		addrs[i] = listener.Addr().String()
		dialed, err := net.Dial("tcp", addrs[i])
		require.NoError(t, err)
		accepted, err := listener.Accept()
		require.NoError(t, err)
		require.NoError(t, listener.Close())
		t.Cleanup(func() { assert.NoError(t, errors.Join(dialed.Close(), accepted.Close())) })
	}
	return addrs
}

// A Server listens on a Unix socket in its directory, and trusts all connections. It is
// stopped and removed when the test ends.
type Server struct {
	Dir string // directory of the data and the socket
	// Port is the TCP port on 127.0.0.1 after a call of ListenOnTCP. It is also part of the
	// socket's name.
	Port int

	t       testing.TB
	user    *syscall.Credential // user that runs the server, or nil for the current user
	running bool
}

const defaultPort = 5432

// New starts a server with logical replication and the given lines of postgresql.conf. It
// skips the test if PostgreSQL is not installed.
func New(t testing.TB, settings ...string) *Server {
	s := newServer(t)
	s.initialize(append([]string{"wal_level=logical"}, settings...))
	s.Start()
	return s
}

func (s *Server) initialize(settings []string) {
	s.run("initdb", "--username=postgres", "--auth=trust", "--no-locale", "--encoding=UTF8", "--no-sync")
	config := "listen_addresses=''\nfsync=off\n" + strings.Join(settings, "\n")
	require.NoError(s.t, os.WriteFile(filepath.Join(s.Dir, "postgresql.conf"), []byte(config), 0o600))
}

func newServer(t testing.TB) *Server {
	// The parent of t.TempDir is private, and its path can be too long for a socket.
	dir, err := os.MkdirTemp("", "peercache-pg-")
	require.NoError(t, err)
	s := &Server{Dir: dir, Port: defaultPort, t: t}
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
	standby := s.backUp("--write-recovery-conf")
	standby.Start()
	return standby
}

// NewBackup returns a stopped server with a base backup of s. When it is started, it is a
// primary with the system identifier and the timeline of s.
func (s *Server) NewBackup() *Server { return s.backUp() }

func (s *Server) backUp(options ...string) *Server {
	backup := newServer(s.t)
	backup.run("pg_basebackup", append(options, "--checkpoint=fast", "--no-sync",
		"--dbname", s.ConnString()+" application_name=standby")...)
	// The backup includes the lock of the primary's socket.
	require.NoError(s.t, os.Remove(filepath.Join(backup.Dir, fmt.Sprintf(".s.PGSQL.%d.lock", s.Port))))
	return backup
}

// ListenOnTCP restarts the server so that it also listens on a free port of 127.0.0.1.
func (s *Server) ListenOnTCP() {
	if s.running {
		s.Stop()
	}
	s.Port = int(netip.MustParseAddrPort(ReserveAddrs(s.t, 1)[0]).Port())
	s.Start()
}

// Demote starts a stopped primary as a standby of the server that has replaced it.
func (s *Server) Demote(primary *Server, settings ...string) {
	s.Configure(append(settings, fmt.Sprintf("primary_conninfo='host=%s port=%d user=postgres dbname=postgres'",
		primary.Dir, primary.Port))...)
	require.NoError(s.t, os.WriteFile(filepath.Join(s.Dir, "standby.signal"), nil, 0o644))
	s.Start()
}

// Configure appends settings to postgresql.auto.conf. They take effect at the next start,
// and override earlier values.
func (s *Server) Configure(settings ...string) {
	name := filepath.Join(s.Dir, "postgresql.auto.conf")
	old, err := os.ReadFile(name)
	require.NoError(s.t, err)
	require.NoError(s.t, os.WriteFile(name, fmt.Appendln(old, strings.Join(settings, "\n")), 0o600))
}

// Upgrade runs pg_upgrade from the stopped server s to a new, stopped server of the same
// version, which has the given lines of postgresql.conf. The error contains the program's output.
func (s *Server) Upgrade(settings ...string) (*Server, error) {
	upgraded := newServer(s.t)
	upgraded.initialize(settings)
	return upgraded, upgraded.try("pg_upgrade", "--old-datadir", s.Dir, "--old-bindir", s.programs(),
		"--username=postgres", "--no-sync")
}

// ConnString returns the connection string of the superuser.
func (s *Server) ConnString() string {
	return fmt.Sprintf("host='%s' port=%d user=postgres dbname=postgres sslmode=disable", s.Dir, s.Port)
}

// Addr returns the server's TCP address, or else its Unix socket, in the form of [net.Dial].
func (s *Server) Addr() (network, address string) {
	if s.Port != defaultPort {
		return "tcp", fmt.Sprint("127.0.0.1:", s.Port)
	}
	return "unix", filepath.Join(s.Dir, fmt.Sprint(".s.PGSQL.", s.Port))
}

// Start starts the server and waits until it accepts connections.
func (s *Server) Start() {
	options := fmt.Sprintf("--options=-p %d -k %s", s.Port, s.Dir)
	if s.Port != defaultPort {
		options += " -h 127.0.0.1"
	}
	s.run("pg_ctl", "start", "--log=log", options)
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
	require.NoError(s.t, s.try(program, args...))
}

// try runs a program on the server's directory.
func (s *Server) try(program string, args ...string) error {
	cmd := exec.Command(filepath.Join(s.programs(), program), append([]string{"-D", s.Dir}, args...)...)
	cmd.Dir = s.Dir
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: s.user}
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", program, err, out)
	}
	return nil
}

// programs returns the directory of PostgreSQL's programs.
func (s *Server) programs() string {
	path, err := exec.LookPath(filepath.Join(os.Getenv("PEERCACHE_POSTGRES"), "initdb"))
	if err != nil { // Debian does not put the programs on the PATH.
		paths, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
		if len(paths) == 0 || os.Getenv("PEERCACHE_POSTGRES") != "" {
			require.Empty(s.t, os.Getenv("PEERCACHE_TEST_STRICT"), "PostgreSQL is not installed")
			s.t.Skip("PostgreSQL is not installed")
		}
		path = paths[len(paths)-1]
	}
	path, err = filepath.EvalSymlinks(path) // The PATH may have links to only some of the programs.
	require.NoError(s.t, err)
	return filepath.Dir(path)
}
