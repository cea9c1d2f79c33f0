package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/peercache/peercache"
)

// The phases of a workload, which the measuring process announces in
// sharedState.phase.
const (
	phaseWarm uint32 = iota
	phaseMeasure
	phaseStop
)

// sharedState is the memory that all processes of the service section share. It
// holds the fake database and the data needed to detect stale reads.
type sharedState struct {
	shape  string
	memory []byte
	phase  *atomic.Uint32

	// The following slices have one element per key.
	versions     []atomic.Uint32 // current version in the database
	acknowledged []atomic.Uint32 // version of the last completed cache write
	locked       []atomic.Uint32 // 1 while a write is in progress

	// The following slices are constant once the members have started.
	byRank   []uint32 // all key indexes, in order of decreasing popularity
	sequence []uint32 // Zipf-distributed key indexes
}

// openSharedState maps the file named in config into memory.
func openSharedState(config memberConfig) (*sharedState, error) {
	const header = 32 // words reserved so that the phase has its own cache line
	n := config.Keys
	counters := header + 3*n
	memory, err := mapShared(config.File, 4*(counters+n+config.Draws))
	if err != nil {
		return nil, err
	}
	words := unsafe.Slice((*atomic.Uint32)(unsafe.Pointer(&memory[0])), counters)
	indexes := unsafe.Slice((*uint32)(unsafe.Pointer(&memory[4*counters])), n+config.Draws)
	return &sharedState{
		shape:        config.Shape,
		memory:       memory,
		phase:        &words[0],
		versions:     words[header:][:n],
		acknowledged: words[header+n:][:n],
		locked:       words[header+2*n:][:n],
		byRank:       indexes[:n],
		sequence:     indexes[n:],
	}, nil
}

func (s *sharedState) close() error { return unmapShared(s.memory) }

// load reads the current value of key from the fake database.
func (s *sharedState) load(_ context.Context, key string) (account, error) {
	_, digits, _ := strings.Cut(key, ":")
	id, err := strconv.Atoi(digits)
	if err != nil || id < 0 || id >= len(s.versions) {
		return account{}, fmt.Errorf("key %q is not in the database", key)
	}
	if s.shape == shapeAbsent && id%5 == 0 {
		return account{}, peercache.ErrNotFound
	}
	return s.account(id, s.versions[id].Load()), nil
}

// account returns a version of an account, in the size that the workload uses.
func (s *sharedState) account(id int, version uint32) account {
	v := newAccount(id, version)
	if s.shape == shapeLarge {
		v.Bio = strings.Repeat(v.Bio, 100_000/len(v.Bio))
	}
	return v
}

// decodes counts the accounts that this process has decoded.
var decodes atomic.Int64

// An account is the value that the service caches. It is about 600 bytes long
// as JSON.
type account struct {
	ID        int       `json:"id"`
	Version   uint32    `json:"version"`
	Name      string    `json:"name"`
	Email     string    `json:"email"`
	Address   string    `json:"address"`
	AvatarURL string    `json:"avatar_url"`
	Bio       string    `json:"bio"`
	Locale    string    `json:"locale"`
	Roles     []string  `json:"roles"`
	Balance   float64   `json:"balance"`
	Verified  bool      `json:"verified"`
	CreatedAt time.Time `json:"created_at"`
}

// raw returns the value that stands for a in the shape "bytes": its version,
// padded to 600 bytes.
func (a account) raw() []byte {
	data := make([]byte, 600)
	binary.BigEndian.PutUint32(data, a.Version)
	return data
}

func rawVersion(data []byte) uint32 { return binary.BigEndian.Uint32(data) }

func newAccount(id int, version uint32) account {
	number := strconv.Itoa(id)
	return account{
		ID:        id,
		Version:   version,
		Name:      "Customer Number " + number,
		Email:     "customer." + number + "@example.com",
		Address:   number + " Long Meadow Road, Springfield, OR 97477, United States",
		AvatarURL: "https://images.example.com/avatars/256x256/" + number + ".png",
		Bio:       strings.Repeat("Likes hiking, cooking and old films. ", 6),
		Locale:    "en-US",
		Roles:     []string{"customer", "reviewer", "beta"},
		Balance:   float64(id) + 0.25,
		Verified:  id%2 == 0,
		CreatedAt: time.Unix(1_700_000_000+int64(id), 0).UTC(),
	}
}
