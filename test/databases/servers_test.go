//go:build unix

package databases

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	gormmysql "gorm.io/driver/mysql"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/postgres/internal/pgtest"
)

// A server is a temporary database server, which is stopped when its test ends.
type server struct {
	admin *sql.DB
	// limit is the guide's limit on a statement, as a part of a connection string.
	limit string
	// countUpdates counts the running UPDATE and SELECT FOR UPDATE statements in the
	// database $1.
	countUpdates string
	connector    func(t *testing.T, database, settings string) driver.Connector
	dialect      func(*sql.DB) gorm.Dialector
	// freeze stops all processes of the server with SIGSTOP, until t ends.
	freeze func(t *testing.T)
}

func (s *server) open(t *testing.T, database, settings string) *sql.DB {
	return openPool(t, s.connector(t, database, settings))
}

func openPool(t *testing.T, connector driver.Connector) *sql.DB {
	db := sql.OpenDB(connector)
	t.Cleanup(func() { assert.NoError(t, db.Close()) })
	return db
}

func startPostgreSQL(t *testing.T) *server {
	pg := pgtest.New(t, "max_connections=200")
	s := &server{
		limit: "statement_timeout=5s",
		countUpdates: `SELECT count(*) FROM pg_stat_activity
			WHERE datname = $1 AND state = 'active' AND query LIKE '%UPDATE%'`,
		connector: func(t *testing.T, database, settings string) driver.Connector {
			config, err := pgx.ParseConfig(pg.ConnString() + " dbname=" + database + " " + settings)
			require.NoError(t, err)
			return stdlib.GetConnector(*config)
		},
		dialect: func(db *sql.DB) gorm.Dialector { return gormpostgres.New(gormpostgres.Config{Conn: db}) },
	}
	s.admin = s.open(t, "postgres", "")
	s.freeze = func(t *testing.T) {
		var backends string
		const query = "SELECT string_agg(pid::text, ' ') FROM pg_stat_activity WHERE backend_type = 'client backend'"
		require.NoError(t, s.admin.QueryRow(query).Scan(&backends))
		pidFile, err := os.ReadFile(filepath.Join(pg.Dir, "postmaster.pid"))
		require.NoError(t, err)
		postmaster, _, _ := strings.Cut(string(pidFile), "\n")
		for field := range strings.FieldsSeq(postmaster + " " + backends) {
			pid, err := strconv.Atoi(field)
			require.NoError(t, err)
			freezeProcess(t, pid)
		}
	}
	return s
}

func startMariaDB(t *testing.T) *server {
	t.Helper()
	external.Require(t, "mariadb-install-db")
	program, err := exec.LookPath("mariadbd")
	if err != nil {
		program = "/usr/sbin/mariadbd" // On Debian, only root has this directory on the PATH.
	}
	// The path of t.TempDir can be too long for a socket.
	dir, err := os.MkdirTemp("", "peercache-maria-")
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, os.RemoveAll(dir)) })
	me, err := user.Current()
	require.NoError(t, err)
	options := []string{
		"--no-defaults", "--user=" + me.Username, "--datadir=" + filepath.Join(dir, "data"), "--tmpdir=" + dir,
		"--innodb-log-file-size=8M",
	}
	out, err := exec.Command("mariadb-install-db", options...).CombinedOutput()
	require.NoError(t, err, "%s", out)

	socket := filepath.Join(dir, "socket")
	cmd := exec.CommandContext(t.Context(), program,
		append(options, "--socket="+socket, "--skip-networking", "--skip-grant-tables")...)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // The end of the test's context kills the process.
	s := &server{
		limit:        "max_statement_time=5",
		countUpdates: "SELECT count(*) FROM information_schema.processlist WHERE db = $1 AND info LIKE '%UPDATE%'",
		connector: func(t *testing.T, database, settings string) driver.Connector {
			config, err := mysql.ParseDSN(fmt.Sprintf("root@unix(%s)/%s?parseTime=true&%s", socket, database, settings))
			require.NoError(t, err)
			config.Logger = new(mysql.NopLogger)
			connector, err := mysql.NewConnector(config)
			require.NoError(t, err)
			return dollarConnector{connector}
		},
		dialect: func(db *sql.DB) gorm.Dialector { return gormmysql.New(gormmysql.Config{Conn: db}) },
		freeze:  func(t *testing.T) { freezeProcess(t, cmd.Process.Pid) },
	}
	s.admin = s.open(t, "mysql", "")
	require.Eventually(t, func() bool { return s.admin.Ping() == nil }, time.Minute, 20*time.Millisecond,
		"MariaDB has not started")
	return s
}

// freezeProcess stops a process until t ends, unless the process has exited.
func freezeProcess(t *testing.T, pid int) {
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		require.ErrorIs(t, err, syscall.ESRCH)
		return
	}
	t.Cleanup(func() { _ = syscall.Kill(pid, syscall.SIGCONT) }) // The process may have been exiting.
}

// A dollarConnector lets MariaDB run the guide's statements. It replaces the
// placeholders $1, $2 and so on, which must be in this order, with "?".
type dollarConnector struct{ driver.Connector }

func (c dollarConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return dollarConn{conn.(mysqlConn)}, nil
}

// mysqlConn lists the interfaces of the driver's connections. The driver prepares
// every statement that has arguments.
type mysqlConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
	driver.ExecerContext
	driver.NamedValueChecker
	driver.Pinger
	driver.QueryerContext
	driver.SessionResetter
	driver.Validator
}

type dollarConn struct{ mysqlConn }

var placeholder = regexp.MustCompile(`\$\d+`)

func (c dollarConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	return c.mysqlConn.PrepareContext(ctx, placeholder.ReplaceAllString(query, "?"))
}
