//go:build unix

package chaos

import (
	"context"
	"errors"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"
)

// This file has the additional workload of a run with Options.Hot.

// releaseEnv names the environment variable that makes a peer use hot keys. Its
// value is the peer's release.
const releaseEnv = "PEERCACHE_CHAOS_RELEASE"

const (
	hotKeys     = 2 * maxPeers     // number of written keys
	hotInterval = time.Millisecond // delay between writes, and mean delay between bursts of reads
	hotBurst    = 8                // reads in a burst
)

// readHot reads the hot keys in bursts until ctx is canceled.
func (p *peer) readHot(ctx context.Context) {
	for ctx.Err() == nil {
		sleep(ctx, rand.N(2*hotInterval))
		if p.board.idle.Load() {
			continue
		}
		for range hotBurst {
			p.readWritten(ctx, rand.IntN(hotKeys))
		}
	}
}

// isPrivate reports whether the value of the write with the given sequence number
// can be decoded only by the release that wrote it.
func isPrivate(seq uint64) bool { return seq%17 == 0 }

// mayBePrivate is like mayBeAbsent for a value that only one release can decode.
func mayBePrivate(acked, attempted uint64) bool {
	for seq := acked; seq <= attempted; seq++ {
		if isPrivate(seq) {
			return true
		}
	}
	return false
}

var errOtherRelease = errors.New("value of another release")

// A releaseCodec encodes a sequence number together with the name of a release. It
// cannot decode the private values of other releases.
type releaseCodec string

func (c releaseCodec) Append(dst []byte, value string) ([]byte, error) {
	return append(dst, value+" "+string(c)...), nil
}

func (c releaseCodec) Decode(data []byte) (string, error) {
	value, release, _ := strings.Cut(string(data), " ")
	seq, err := strconv.ParseUint(value, 10, 64)
	if err == nil && isPrivate(seq) && release != string(c) {
		return "", errOtherRelease
	}
	return value, err
}
