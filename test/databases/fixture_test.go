//go:build unix

package databases

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/peercache/peercache"
	users "github.com/peercache/peercache/postgres/examples/gorm"
)

// Each table has the rows 1 to numRows, whose value is "old". Order n belongs to
// customer n.
const numRows = 100

// An instance is one process of the service, with its own node and pool.
type instance struct {
	*Shop
	*users.Store
	catalog *Catalog
}

// A recipe writes one column, and reads it through the cache.
type recipe struct {
	table, column string
	write         func(ctx context.Context, in instance, id int64, value string) error
	read          func(ctx context.Context, in instance, id int64) (string, error)
}

var (
	keyRecipe = recipe{
		table: "orders", column: "item",
		write: func(ctx context.Context, in instance, id int64, value string) error {
			return in.SetItem(ctx, id, value)
		},
		read: func(ctx context.Context, in instance, id int64) (string, error) {
			o, err := in.orders.Get(ctx, fmt.Sprint(id))
			return o.Item, err
		},
	}
	tagRecipe = recipe{
		table: "customers", column: "address",
		write: func(ctx context.Context, in instance, id int64, value string) error {
			return in.SetAddress(ctx, id, value)
		},
		read: func(ctx context.Context, in instance, id int64) (string, error) {
			o, err := in.orders.Get(ctx, fmt.Sprint(id))
			return o.Address, err
		},
	}
	transactionRecipe = recipe{
		table: "orders", column: "item",
		write: func(ctx context.Context, in instance, id int64, value string) error {
			err := in.catalog.transaction(ctx, func(ctx context.Context, tx *sql.Tx) error {
				_, err := tx.ExecContext(ctx, updateItem, value, id)
				return err
			})
			return errors.Join(err, in.orders.Delete(context.WithoutCancel(ctx), fmt.Sprint(id)))
		},
		read: keyRecipe.read,
	}
	gormRecipe = recipe{
		table: "users", column: "name",
		write: func(ctx context.Context, in instance, id int64, value string) error {
			_, err := in.Rename(ctx, uint(id), value)
			return err
		},
		read: func(ctx context.Context, in instance, id int64) (string, error) {
			u, err := in.User(ctx, uint(id))
			if err != nil {
				return "", err
			}
			return u.Name, nil
		},
	}
)

// A fixture is a database of its own, and a cluster of two instances that use it.
type fixture struct {
	recipe
	server         *server
	database       string
	direct         *sql.DB // bypasses the pools and the server's limit
	writer, reader instance
}

// newFixture adds settings to the connection strings of the instances.
func newFixture(t *testing.T, s *server, r recipe, settings string) *fixture {
	f := &fixture{recipe: r, server: s, database: "db" + strings.ToLower(rand.Text())}
	_, err := s.admin.Exec("CREATE DATABASE " + f.database)
	require.NoError(t, err)
	f.direct = s.open(t, f.database, "")
	orm := openORM(t, s, f.direct)
	require.NoError(t, orm.AutoMigrate(&users.User{}))
	var rows []string
	for id := 1; id <= numRows; id++ {
		rows = append(rows, fmt.Sprintf("(%d, 'old')", id))
	}
	for _, statement := range []string{
		"CREATE TABLE customers (id BIGINT PRIMARY KEY, address TEXT)",
		"CREATE TABLE orders (id BIGINT PRIMARY KEY, item TEXT, customer BIGINT)",
		"INSERT INTO customers VALUES " + strings.Join(rows, ", "),
		"INSERT INTO orders SELECT id, address, id FROM customers",
		"INSERT INTO users (id, name) SELECT id, address FROM customers",
	} {
		_, err := f.direct.Exec(statement)
		require.NoError(t, err)
	}

	f.writer = f.startInstance(t, settings)
	f.reader = f.startInstance(t, settings, f.writer.orders.Node().Addr())
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for _, in := range []instance{f.writer, f.reader} {
		require.NoError(t, in.orders.Node().WaitMembers(ctx, 2))
		require.NoError(t, in.orders.Node().WaitReady(ctx))
	}
	return f
}

func (f *fixture) startInstance(t *testing.T, settings string, join ...string) (in instance) {
	db := f.server.open(t, f.database, settings)
	node, err := peercache.Start(t.Context(), peercache.Config{
		Name: rand.Text(), Listen: "127.0.0.1:0", Join: join, Logger: slog.New(slog.DiscardHandler),
	})
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, node.Close()) })
	in.Shop, err = NewShop(node, db)
	require.NoError(t, err)
	in.Store, err = users.NewStore(node, openORM(t, f.server, db))
	require.NoError(t, err)
	in.catalog = &Catalog{db: db}
	in.catalog.products, err = peercache.New(node, "products", peercache.Options[Product]{TTL: time.Hour})
	require.NoError(t, err)
	in.catalog.pages, err = peercache.New(node, "pages", peercache.Options[[]string]{TTL: time.Hour})
	require.NoError(t, err)
	return in
}

func openORM(t *testing.T, s *server, db *sql.DB) *gorm.DB {
	orm, err := gorm.Open(s.dialect(db), &gorm.Config{Logger: logger.Discard})
	require.NoError(t, err)
	return orm
}

// cached reads a value through the cache.
func (f *fixture) cached(t *testing.T, id int64) string {
	value, err := f.read(t.Context(), f.reader, id)
	require.NoError(t, err)
	return value
}

// stored reads a value from the database.
func (f *fixture) stored(t *testing.T, id int64) (value string) {
	query := fmt.Sprintf("SELECT %s FROM %s WHERE id = $1", f.column, f.table)
	require.NoError(t, f.direct.QueryRow(query, id).Scan(&value))
	return value
}

// lockRow locks row 1 until unlock is called or t ends.
func (f *fixture) lockRow(t *testing.T) (unlock func()) {
	tx, err := f.direct.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	_, err = tx.Exec("SELECT id FROM " + f.table + " WHERE id = 1 FOR UPDATE")
	require.NoError(t, err)
	return func() { require.NoError(t, tx.Rollback()) }
}

// runningUpdates returns the number of UPDATE statements that the server runs.
func (f *fixture) runningUpdates(t *testing.T) (n int) {
	assert.NoError(t, f.server.admin.QueryRow(f.server.countUpdates, f.database).Scan(&n))
	return n
}

func (f *fixture) waitForUpdatesToEnd(t *testing.T) {
	waitFor(t, "the end of all updates", func() bool { return f.runningUpdates(t) == 0 })
}

// hangUpAtLock starts a write of row 1, which must be locked. Its caller hangs up
// when the write has reached the server. The channel receives the write's result.
func (f *fixture) hangUpAtLock(t *testing.T) <-chan error {
	ctx, hangUp := context.WithCancel(t.Context())
	defer hangUp()
	result := make(chan error, 1)
	go func() { result <- f.write(ctx, f.writer, 1, "new") }()
	waitFor(t, "the update", func() bool { return f.runningUpdates(t) > 0 || len(result) > 0 })
	return result
}

func waitFor(t *testing.T, event string, condition func() bool) {
	t.Helper()
	require.Eventually(t, condition, time.Minute, 10*time.Millisecond, "waiting for %s", event)
}

func receive(t *testing.T, result <-chan error) error {
	t.Helper()
	waitFor(t, "the write to return", func() bool { return len(result) > 0 })
	return <-result
}
