package backend

import (
	"hash/maphash"
	"sync/atomic"
	"time"
)

// An accessTable records when keys were last read through this server. It is a
// fixed-size hash table in which a key overwrites any other key in the same
// slot. Reads through other members are not recorded.
type accessTable struct {
	seed maphash.Seed
	// Each slot holds the upper bits of a key's hash and the time of the key's
	// last read, in seconds of the server's coarse clock.
	slots [1 << 14]atomic.Uint64
}

// timeBits is the number of low bits in a slot that hold the time of the last
// read. The stored value is the time plus one, so that 0 can mark an
// empty slot.
const timeBits = 32

func newAccessTable() *accessTable { return &accessTable{seed: maphash.MakeSeed()} }

func (s *accessTable) slot(key string) (entry *atomic.Uint64, tag uint64) {
	h := maphash.String(s.seed, key)
	return &s.slots[h%uint64(len(s.slots))], h >> timeBits << timeBits
}

// record notes that key was read. The now argument is the current time in seconds
// of the server's coarse clock.
func (s *accessTable) record(key string, now int64) {
	entry, tag := s.slot(key)
	if value := tag | uint64(uint32(now+1)); entry.Load() != value {
		entry.Store(value)
	}
}

// forget clears the recorded read of key. It is called when the key is
// overwritten, because the new item has not been read yet.
func (s *accessTable) forget(key string) {
	if entry, tag := s.slot(key); entry.Load()>>timeBits<<timeBits == tag {
		entry.Store(0)
	}
}

// sinceLastRead returns the time since key was last read. It returns ok ==
// false if no read is recorded.
func (s *accessTable) sinceLastRead(key string, now int64) (ago time.Duration, ok bool) {
	entry, tag := s.slot(key)
	e := entry.Load()
	if e>>timeBits<<timeBits != tag || uint32(e) == 0 {
		return 0, false
	}
	return time.Duration(now+1-int64(uint32(e))) * time.Second, true
}

// RecordRead notes that a client has read key, for IdleTime.
func (db *DB) RecordRead(key string) { db.accesses.record(key, db.now()) }

// IdleTime returns the time since an item was last read or written, and reports
// whether it has been read since it was written. Only reads through this server
// are considered.
func (db *DB) IdleTime(key string, entry *Entry) (ago time.Duration, read bool) {
	written := time.Since(timeOf(entry.Version))
	if ago, ok := db.accesses.sinceLastRead(key, db.now()); ok && ago <= written+time.Second {
		return min(ago, max(written, 0)), true
	}
	return max(written, 0), false
}
