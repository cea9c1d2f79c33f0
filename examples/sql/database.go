package main

import (
	"database/sql"
	"errors"
	"fmt"

	_ "modernc.org/sqlite"
)

// A database is a SQL database that can be stopped and started again.
type database interface {
	DB() *sql.DB
	Stop() error
	Start() error
}

// The orders have the IDs 0 to numOrders-1, and are divided equally among the
// customers.
const numOrders = 20

var customers = []string{"ada", "alan", "edsger", "grace"}

// createTables creates and fills the tables of the shop.
func createTables(db *sql.DB) error {
	if _, err := db.Exec(`
		CREATE TABLE customers (id TEXT PRIMARY KEY, address TEXT NOT NULL);
		CREATE TABLE orders (id TEXT PRIMARY KEY, item TEXT NOT NULL, customer TEXT NOT NULL);
	`); err != nil {
		return err
	}
	for _, customer := range customers {
		if _, err := db.Exec("INSERT INTO customers VALUES ($1, 'London')", customer); err != nil {
			return err
		}
	}
	for i := range numOrders {
		id := fmt.Sprint(i)
		item := fmt.Sprint("item ", i)
		customer := customers[i%len(customers)]
		if _, err := db.Exec("INSERT INTO orders VALUES ($1, $2, $3)", id, item, customer); err != nil {
			return err
		}
	}
	return nil
}

const (
	// maxLoads limits the concurrent queries of a node, for all of its caches.
	maxLoads = 4
	// poolSize limits the connections to the database. In this example, the nodes share a pool.
	poolSize = 2 * maxLoads * numNodes
)

// A sqliteFile is a SQLite database. SQLite has no server to stop, so Stop takes
// an exclusive lock on the file instead, which makes every query fail.
type sqliteFile struct {
	db    *sql.DB
	admin *sql.DB // its transactions wait for running queries and then lock the file
	lock  *sql.Tx
}

func openSQLite(path string) (*sqliteFile, error) {
	db, err := sql.Open("sqlite", path)
	if err != nil {
		return nil, err
	}
	db.SetMaxOpenConns(poolSize)
	admin, err := sql.Open("sqlite", path+"?_txlock=exclusive&_pragma=busy_timeout(10000)")
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return &sqliteFile{db: db, admin: admin}, nil
}

func (f *sqliteFile) DB() *sql.DB { return f.db }

func (f *sqliteFile) Stop() (err error) {
	f.lock, err = f.admin.Begin()
	return err
}

func (f *sqliteFile) Start() error { return f.lock.Rollback() }

func (f *sqliteFile) Close() error { return errors.Join(f.db.Close(), f.admin.Close()) }
