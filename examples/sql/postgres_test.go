//go:build unix

package main

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/postgres"
	"github.com/peercache/peercache/postgres/internal/pgtest"
)

// TestPostgreSQLOutage runs the example against a PostgreSQL server, which it
// shuts down and restarts in mid-run.
func TestPostgreSQLOutage(t *testing.T) {
	require.NoError(t, run(t.Context(), startServer(t)))
}

// TestPostgreSQLFollow runs the example as with the flag -postgres, in a database
// that already has tables with the same names.
func TestPostgreSQLFollow(t *testing.T) {
	s := startServer(t)
	require.NoError(t, createTables(s.db))
	require.NoError(t, runWithPostgres(t.Context(), s.ConnString()))
	s.assertCleanedUp(t)

	var address string
	require.NoError(t, s.db.QueryRow("SELECT address FROM customers WHERE id = 'ada'").Scan(&address))
	assert.Equal(t, "London", address, "the example changed a table outside its schema")
}

func TestPostgreSQLWithoutLogicalReplication(t *testing.T) {
	s := startServer(t, "wal_level=replica")
	err := runWithPostgres(t.Context(), s.ConnString())
	require.ErrorAs(t, err, new(*postgres.SetupError))
	require.ErrorContains(t, err, "wal_level")
	s.assertCleanedUp(t)
}

// A server adapts a temporary PostgreSQL server to the database interface.
type server struct {
	*pgtest.Server
	db *sql.DB
}

func startServer(t *testing.T, settings ...string) server {
	long.Process(t)
	s := pgtest.New(t, settings...)
	db, err := sql.Open("pgx", s.ConnString())
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, db.Close()) })
	return server{s, db}
}

func (s server) DB() *sql.DB  { return s.db }
func (s server) Stop() error  { s.Server.Stop(); return nil }
func (s server) Start() error { s.Server.Start(); return nil }

func (s server) assertCleanedUp(t *testing.T) {
	var slots, publications, schemas int
	require.NoError(t, s.db.QueryRow(`SELECT
		(SELECT count(*) FROM pg_replication_slots),
		(SELECT count(*) FROM pg_publication),
		(SELECT count(*) FROM pg_namespace WHERE nspname = $1)`, exampleName).Scan(&slots, &publications, &schemas))
	assert.Zero(t, slots, "slots")
	assert.Zero(t, publications, "publications")
	assert.Zero(t, schemas, "schemas")
}
