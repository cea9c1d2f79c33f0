//go:build unix

package databases

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// Each tenant has the products 1 to numRows. Product n of tenant 1 starts in category
// n%3, so the last category starts empty.
const (
	numTenants    = 2
	numCategories = 4
	pageSize      = 20
)

// testLists tests "Lists and transactions" of the guide. Each test starts with all lists
// cached, and ends with a comparison of all lists with the database.
func testLists(t *testing.T, s *server) {
	for name, test := range map[string]func(*testing.T, *listFixture){
		"concurrent moves":           testConcurrentMoves,
		"move of all rows":           testMoveOfAllRows,
		"missing row":                testMoveOfMissingRow,
		"rejected update":            testRejectedUpdate,
		"move follows another move":  testMoveFollowsMove,
		"caller hangs up at a lock":  testMoveOutlivesCaller,
		"commit has no response":     testCommitWithoutResponse,
		"statements time out":        testStatementsTimeOut,
		"statements use their time":  testCommitHasItsOwnTime,
		"lock order":                 testLockOrder,
		"deadlock with other code":   testDeadlock,
		"rows change after the page": testRowsChangeAfterPage,
		"result ends early":          testResultEndsEarly,
		"IDs beyond 53 bits":         testLargeIDs,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newListFixture(t, s)
			f.compareLists(t)
			test(t, f)
			f.compareLists(t)
		})
	}
}

// testConcurrentMoves lets both instances move the same few products while they read the
// lists. Half of the callers hang up at a random time.
func testConcurrentMoves(t *testing.T, f *listFixture) {
	for range 20 {
		var movers, readers sync.WaitGroup
		moving, stop := context.WithCancel(t.Context())
		for _, c := range []*Catalog{f.writer.catalog, f.reader.catalog} {
			for range 3 {
				movers.Go(func() {
					withRandomHangUp(t, func(ctx context.Context) error {
						ids := []int64{1 + rand.N[int64](6), 1 + rand.N[int64](6), 1 + rand.N[int64](numRows)}
						return c.Move(ctx, 1+rand.N[int64](numTenants), rand.N[int64](numCategories), ids...)
					})
				})
			}
			readers.Go(func() {
				for moving.Err() == nil {
					withRandomHangUp(t, func(ctx context.Context) error {
						_, err := c.List(ctx, 1+rand.N[int64](numTenants), rand.N[int64](numCategories), rand.N(2))
						return err
					})
				}
			})
		}
		movers.Wait()
		stop()
		readers.Wait()
		f.compareLists(t)
	}
}

// withRandomHangUp checks that call fails only if its caller has hung up.
func withRandomHangUp(t *testing.T, call func(context.Context) error) {
	ctx, hangUp := context.WithCancel(t.Context())
	defer hangUp()
	if rand.N(2) == 0 {
		defer time.AfterFunc(rand.N(5*time.Millisecond), hangUp).Stop()
	}
	err := call(ctx)
	if ctx.Err() == nil {
		assert.NoError(t, err)
	}
}

func testMoveOfAllRows(t *testing.T, f *listFixture) {
	var ids []int64
	for id := range int64(numRows) {
		ids = append(ids, id+1)
	}
	untouched := f.storedList(t, 2, 0)
	require.NoError(t, f.writer.catalog.Move(t.Context(), 1, 3, ids...))
	assert.Len(t, f.storedList(t, 1, 3), numRows)
	assert.Equal(t, untouched, f.storedList(t, 2, 0), "the other tenant")
}

func testMoveOfMissingRow(t *testing.T, f *listFixture) {
	require.ErrorIs(t, f.writer.catalog.Move(t.Context(), 1, 3, 1, 404), sql.ErrNoRows)
	assert.Empty(t, f.storedList(t, 1, 3))
}

func testRejectedUpdate(t *testing.T, f *listFixture) {
	execute(t, f.direct, "ALTER TABLE products ADD CONSTRAINT pinned CHECK (id <> 2 OR category <> 3)")
	require.ErrorContains(t, f.writer.catalog.Move(t.Context(), 1, 3, 1, 2), "pinned")
	assert.Empty(t, f.storedList(t, 1, 3))
}

// testMoveFollowsMove moves a product whose category changes while Move waits for the row.
// Without FOR UPDATE, Move would delete the tag of category 1 instead of category 2.
func testMoveFollowsMove(t *testing.T, f *listFixture) {
	other := f.begin(t)
	execute(t, other, "UPDATE products SET category = 2 WHERE tenant = 1 AND id = 1")
	invalidated, resume := context.WithCancel(t.Context())
	defer resume()
	c := f.withFaults(t, faults{commit: func(tx driver.Tx) error {
		<-invalidated.Done()
		return tx.Commit()
	}})
	result := f.hangUpInMove(t, c, 1)
	require.NoError(t, other.Commit())
	require.NoError(t, c.products.Delete(t.Context(), "1:1"))
	require.NoError(t, c.pages.DeleteTag(t.Context(), "1:1", "1:2"))
	f.compareLists(t)
	resume()
	require.NoError(t, receive(t, result))
}

func testMoveOutlivesCaller(t *testing.T, f *listFixture) {
	other := f.begin(t)
	execute(t, other, lockProduct, 2)
	result := f.hangUpInMove(t, f.writer.catalog, 1, 2)
	f.compareLists(t)
	require.NoError(t, other.Rollback())
	require.NoError(t, receive(t, result))
	assert.Len(t, f.storedList(t, 1, 3), 2)
}

func testCommitWithoutResponse(t *testing.T, f *listFixture) {
	c := f.withFaults(t, faults{commit: func(tx driver.Tx) error { return errors.Join(tx.Commit(), errLost) }})
	require.ErrorIs(t, c.Move(t.Context(), 1, 3, 1, 2), errLost)
	assert.Len(t, f.storedList(t, 1, 3), 2)
}

// testStatementsTimeOut checks that a transaction whose statement was abandoned never commits,
// although the server may still finish that statement.
func testStatementsTimeOut(t *testing.T, f *listFixture) {
	other := f.begin(t)
	execute(t, other, lockProduct, 2)
	require.ErrorIs(t, receive(t, f.hangUpInMove(t, f.writer.catalog, 1, 2)), context.DeadlineExceeded)
	f.compareLists(t)
	require.NoError(t, other.Rollback())
	execute(t, f.direct, lockProduct, 1) // waits until the abandoned transaction has ended
	assert.Empty(t, f.storedList(t, 1, 3))
}

// testCommitHasItsOwnTime checks that the timeout of the statements cannot end the commit.
func testCommitHasItsOwnTime(t *testing.T, f *listFixture) {
	require.NoError(t, f.writer.catalog.transaction(t.Context(), func(ctx context.Context, _ *sql.Tx) error {
		<-ctx.Done()
		return nil
	}))
}

// testLockOrder checks that Move holds no later row while it waits for an earlier row.
func testLockOrder(t *testing.T, f *listFixture) {
	other := f.begin(t)
	execute(t, other, lockProduct, 1)
	result := f.hangUpInMove(t, f.writer.catalog, 2, 1)
	execute(t, other, lockProduct+" NOWAIT", 2)
	require.NoError(t, other.Rollback())
	require.NoError(t, receive(t, result))
}

// testDeadlock locks the rows of a Move in the opposite order. The server may roll back
// either transaction.
func testDeadlock(t *testing.T, f *listFixture) {
	other := f.begin(t)
	// MariaDB prefers to roll back the transaction that has changed fewer rows.
	execute(t, other, "UPDATE orders SET item = 'new'")
	execute(t, other, lockProduct, 2)
	result := f.hangUpInMove(t, f.writer.catalog, 1, 2, 3)
	waitFor(t, "the lock of product 1", func() bool {
		_, err := f.direct.Exec(lockProduct+" NOWAIT", 1)
		return err != nil
	})
	_, otherErr := other.Exec(lockProduct, 1)
	require.NoError(t, other.Rollback())
	err := receive(t, result)
	require.Regexp(t, "(?i)deadlock", errors.Join(err, otherErr))
	if err != nil {
		require.Empty(t, f.storedList(t, 1, 3))
		f.compareLists(t)
		require.NoError(t, f.writer.catalog.Move(t.Context(), 1, 3, 1, 2, 3))
	}
	assert.Len(t, f.storedList(t, 1, 3), 3)
}

// testRowsChangeAfterPage reads a page of category 0 that still lists a deleted product and
// a moved product.
func testRowsChangeAfterPage(t *testing.T, f *listFixture) {
	c := f.writer.catalog
	page := f.storedList(t, 1, 0)[:pageSize]
	execute(t, f.direct, "DELETE FROM products WHERE tenant = 1 AND id = $1", page[0].ID)
	execute(t, f.direct, "UPDATE products SET category = 3 WHERE tenant = 1 AND id = $1", page[1].ID)
	require.NoError(t, c.products.Delete(t.Context(), scoped(1, page[0].ID), scoped(1, page[1].ID)))
	list, err := f.reader.catalog.List(t.Context(), 1, 0, 0)
	require.NoError(t, err)
	assert.Equal(t, page[2:], list)
	require.NoError(t, c.pages.DeleteTag(t.Context(), "1:0", "1:3"))
}

// testResultEndsEarly cuts short the result of each loader.
func testResultEndsEarly(t *testing.T, f *listFixture) {
	c := f.withFaults(t, faults{cutResults: true})
	for _, clearCache := range []func(context.Context) error{c.pages.Clear, c.products.Clear} {
		require.NoError(t, clearCache(t.Context()))
		_, err := c.List(t.Context(), 1, 0, 0)
		require.ErrorIs(t, err, errLost)
		f.compareLists(t)
	}
}

// testLargeIDs checks that the servers compare the IDs, which loadProducts passes as strings,
// without rounding.
func testLargeIDs(t *testing.T, f *listFixture) {
	for id := int64(1 << 60); id < 1<<60+3; id++ {
		execute(t, f.direct, "INSERT INTO products VALUES (1, $1, 3, 'large')", id)
	}
	require.NoError(t, f.writer.catalog.pages.DeleteTag(t.Context(), "1:3"))
}

const lockProduct = "SELECT id FROM products WHERE tenant = 1 AND id = $1 FOR UPDATE"

// A listFixture adds the products table to a fixture. Its instances have no limit on the
// server, which could end a statement that a test keeps waiting.
type listFixture struct{ *fixture }

func newListFixture(t *testing.T, s *server) *listFixture {
	f := &listFixture{newFixture(t, s, recipe{}, "")}
	var rows []string
	for id := 1; id <= numRows; id++ {
		// The order of the names differs from the order of the IDs, and names repeat.
		rows = append(rows, fmt.Sprintf("(1, %d, %d, 'a%d'), (2, %[1]d, %[4]d, 'b%[3]d')", id, id%3, id%7, id%2))
	}
	execute(t, f.direct, `CREATE TABLE products (
		tenant BIGINT, id BIGINT, category BIGINT, name VARCHAR(20), PRIMARY KEY (tenant, id))`)
	execute(t, f.direct, "CREATE INDEX pages ON products (tenant, category, name, id)")
	execute(t, f.direct, "INSERT INTO products VALUES "+strings.Join(rows, ", "))
	return f
}

// compareLists compares every page of every category, and the empty page that follows, with
// the database. It reads the pages through both instances.
func (f *listFixture) compareLists(t *testing.T) {
	t.Helper()
	for tenant := int64(1); tenant <= numTenants; tenant++ {
		for category := range int64(numCategories) {
			pages := slices.Collect(slices.Chunk(f.storedList(t, tenant, category), pageSize))
			for page, want := range append(pages, nil) {
				for _, in := range []instance{f.writer, f.reader} {
					got, err := in.catalog.List(t.Context(), tenant, category, page)
					require.NoError(t, err)
					require.Equal(t, want, got, "tenant %d, category %d, page %d", tenant, category, page)
				}
			}
		}
	}
}

// storedList reads a whole category from the database.
func (f *listFixture) storedList(t *testing.T, tenant, category int64) (list []Product) {
	rows, err := f.direct.Query(
		"SELECT id, name FROM products WHERE tenant = $1 AND category = $2 ORDER BY name, id", tenant, category)
	require.NoError(t, err)
	defer rows.Close()
	for rows.Next() {
		p := Product{Category: category}
		require.NoError(t, rows.Scan(&p.ID, &p.Name))
		list = append(list, p)
	}
	require.NoError(t, rows.Err())
	return list
}

// begin starts a transaction of another program, which ends with t at the latest.
func (f *listFixture) begin(t *testing.T) *sql.Tx {
	tx, err := f.direct.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	return tx
}

// hangUpInMove starts to move products of tenant 1 to category 3, and hangs up when a statement
// has reached the server. One product must be locked. The channel receives the result.
func (f *listFixture) hangUpInMove(t *testing.T, c *Catalog, ids ...int64) <-chan error {
	f.write = func(ctx context.Context, _ instance, _ int64, _ string) error { return c.Move(ctx, 1, 3, ids...) }
	return f.hangUpAtLock(t)
}

type execer interface {
	Exec(query string, args ...any) (sql.Result, error)
}

func execute(t *testing.T, db execer, statement string, args ...any) {
	t.Helper()
	_, err := db.Exec(statement, args...)
	require.NoError(t, err)
}

var errLost = errors.New("connection lost")

// faults describes how connections differ from those of the real driver.
type faults struct {
	commit     func(driver.Tx) error // replaces Commit
	cutResults bool                  // queries fail with errLost after their first row
}

// withFaults returns a Catalog that has the caches of the writer, and faulty connections.
func (f *listFixture) withFaults(t *testing.T, faults faults) *Catalog {
	c := *f.writer.catalog
	c.db = openPool(t, faultyConnector{f.server.connector(t, f.database, ""), faults})
	return &c
}

type faultyConnector struct {
	driver.Connector
	faults
}

func (c faultyConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return faultyConn{conn.(preparingConn), c.faults}, nil
}

// preparingConn omits the methods that would let database/sql bypass PrepareContext.
type preparingConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
}

type faultyConn struct {
	preparingConn
	faults
}

func (c faultyConn) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	tx, err := c.preparingConn.BeginTx(ctx, opts)
	if err != nil || c.commit == nil {
		return tx, err
	}
	return faultyTx{tx, c.commit}, nil
}

func (c faultyConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	stmt, err := c.preparingConn.PrepareContext(ctx, query)
	if err != nil || !c.cutResults {
		return stmt, err
	}
	return cutStmt{stmt}, nil
}

type faultyTx struct {
	driver.Tx
	commit func(driver.Tx) error
}

func (tx faultyTx) Commit() error { return tx.commit(tx.Tx) }

type cutStmt struct{ driver.Stmt }

func (s cutStmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	rows, err := s.Stmt.(driver.StmtQueryContext).QueryContext(ctx, args)
	if err != nil {
		return nil, err
	}
	return &cutRows{Rows: rows}, nil
}

type cutRows struct {
	driver.Rows
	started bool
}

func (r *cutRows) Next(dest []driver.Value) error {
	if r.started {
		return errLost
	}
	r.started = true
	return r.Rows.Next(dest)
}
