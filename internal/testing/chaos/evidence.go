//go:build unix

package chaos

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"sync/atomic"
	"time"
)

// This file records the evidence that is needed to find the cause of a wrong read.
// Each process writes a log file with the node's own messages, which include its
// views, and with a record of every write and query of a checked key.

// timeLayout has a fixed width, so that sorting the lines of several logs merges
// them in the order of time.
const timeLayout = "2006-01-02T15:04:05.000000Z"

// newLogger returns a logger that writes the records of all levels to w.
func newLogger(w io.Writer, peerName string) *slog.Logger {
	formatTime := func(_ []string, a slog.Attr) slog.Attr {
		if a.Value.Kind() == slog.KindTime {
			return slog.String(a.Key, a.Value.Time().UTC().Format(timeLayout))
		}
		return a
	}
	handler := slog.NewTextHandler(w, &slog.HandlerOptions{Level: slog.LevelDebug, ReplaceAttr: formatTime})
	return slog.New(handler).With("process", peerName)
}

// beginWrite returns the sequence number for the next write of key, whose index in
// the scoreboard is i.
func (p *peer) beginWrite(key string, i int) uint64 {
	seq := p.board.attempted[i].Add(1)
	p.log.Debug("write began", "key", key, "seq", seq, "absent", isDelete(seq))
	return seq
}

// endWrite acknowledges a write, unless it has failed with err.
func (p *peer) endWrite(key string, i int, seq uint64, err error) {
	if err == nil {
		storeMax(&p.board.acked[i], seq)
	}
	p.log.Debug("write ended", "key", key, "seq", seq, "err", err)
}

// A read describes a call whose result is checked.
type read struct {
	cache, key string
	began      time.Time
	acked      uint64 // last write that was acknowledged before the call began
}

// beginRead must be called just before key is read. i is its index in the scoreboard.
func (p *peer) beginRead(cache, key string, i int) read {
	return read{cache: cache, key: key, began: time.Now(), acked: p.board.acked[i].Load()}
}

// reportWrongRead increments counter, and logs the problem together with this node's
// view and the state of the key on its owners.
func (p *peer) reportWrongRead(counter *atomic.Uint64, r read, problem string) {
	counter.Add(1)
	p.logf("wrong read of %s: %s", r.key, problem)
	p.log.Error("wrong read", "key", r.key, "problem", problem, "began", r.began,
		"members", toJSON(p.node.Members()), "stats", toJSON(p.node.Stats()))

	ctx, cancel := context.WithTimeout(context.Background(), setTimeout)
	defer cancel()
	for _, owner := range p.node.InspectKey(ctx, r.cache, r.key) {
		p.log.Error("owner after a wrong read", "key", r.key, "owner", toJSON(owner))
	}
}

func toJSON(v any) string {
	text, err := json.Marshal(v)
	if err != nil {
		return fmt.Sprint(v)
	}
	return string(text)
}
