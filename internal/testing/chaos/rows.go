//go:build unix

package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"
)

// This file has the cache misses of a soak run. The scoreboard acts as a database:
// a row's value is its sequence number in scoreboard.attempted. An update is
// acknowledged once the row has been deleted from the cache. From then on, no read
// may return an older value, whichever loader has loaded it.

const (
	// missingRow is the index of a row that is never written. All new keys refer to
	// this row, so they are absent.
	missingRow = writeKeys + rowKeys - 1

	readsPerNewKey = 5                    // one in this many rows is read under a new key
	queryTime      = 5 * time.Millisecond // lets updates overtake loads
)

func rowKey(i int) string { return fmt.Sprint("row-", i) }

// randomRow returns the index of a row other than missingRow.
func randomRow() int { return writeKeys + rand.IntN(rowKeys-1) }

// rowToRead returns the key and index of a random row, or a new key and missingRow.
func rowToRead() (key string, i int) {
	if rand.IntN(readsPerNewKey) == 0 {
		return fmt.Sprint("new-", rand.Uint64()), missingRow
	}
	i = randomRow()
	return rowKey(i), i
}

// query returns the values that the rows had at the start of the call. It omits
// absent rows.
func (s *service) query(ctx context.Context, keys []string) map[string]string {
	values := make(map[string]string)
	for _, key := range keys {
		i, err := strconv.Atoi(strings.TrimPrefix(key, "row-"))
		if err != nil {
			i = missingRow
		}
		seq := s.board.attempted[i].Load()
		s.log.Debug("query", "key", key, "seq", seq)
		if seq == 0 || isDelete(seq) {
			s.board.count(absentRows)
			continue
		}
		values[key] = strconv.FormatUint(seq, 10)
	}
	sleep(ctx, queryTime)
	return values
}

// rowLoader returns a loader of one row, whose calls are counted as e.
func (s *service) rowLoader(e event) func(context.Context, string) (string, error) {
	return func(ctx context.Context, key string) (string, error) {
		s.board.count(e)
		return resultOf(key, s.query(ctx, []string{key}), nil)
	}
}

// rowsLoader returns a loader of several rows, whose calls are counted as e.
func (s *service) rowsLoader(e event) func(context.Context, []string) (map[string]string, error) {
	return func(ctx context.Context, keys []string) (map[string]string, error) {
		s.board.count(e)
		return s.query(ctx, keys), nil
	}
}

// readRow reads a row with Get or GetOrLoad, and checks the result.
func (s *service) readRow(ctx context.Context) error {
	key, i := rowToRead()
	r := s.beginRead(s.rows.Name(), key, i)
	var v string
	var err error
	if rand.IntN(2) == 0 {
		v, err = s.rows.Get(ctx, key)
	} else {
		load := s.rowLoader(getOrLoadLoads)
		v, err = s.rows.GetOrLoad(ctx, key, func(ctx context.Context) (string, error) { return load(ctx, key) })
	}
	return s.checkRead(r, i, v, err)
}

// readRows reads rows with GetMany or GetManyOrLoad, and checks the results.
func (s *service) readRows(ctx context.Context) error {
	b := make(batch)
	for len(b) < batchSize {
		key, i := rowToRead()
		b[key] = i
	}
	return s.readBatch(s.rows.Name(), b, func(keys []string) (map[string]string, error) {
		if rand.IntN(2) == 0 {
			s.board.count(getManyCalls)
			return s.rows.GetMany(ctx, keys)
		}
		s.board.count(getManyOrLoadCalls)
		return s.rows.GetManyOrLoad(ctx, keys, s.rowsLoader(getManyOrLoadLoads))
	})
}

// updateRows changes rows in the database, and then deletes them from the cache.
// Several peers may update a row at the same time.
func (s *service) updateRows(ctx context.Context) error {
	b := make(batch)
	for len(b) < batchSize {
		i := randomRow()
		b[rowKey(i)] = i
	}
	seqs := make(map[string]uint64)
	for key, i := range b {
		seqs[key] = s.beginWrite(key, i)
	}
	s.board.count(deleteManyCalls)
	err := s.rows.Delete(ctx, b.keys()...)
	for key, i := range b {
		s.endWrite(key, i, seqs[key], errorOf(key, err))
	}
	return err
}
