package bytestore

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSpareCopiesNeedMoreReads(t *testing.T) {
	const firstShard, spareShard, tombstoneFlag = 0, 1, 1
	loaded := Meta{Version: Version{Load: Timestamp{1}}}
	written := Meta{Version: Version{Write: Timestamp{1}, Load: Timestamp{1}}}
	tombstone := Meta{Version: loaded.Version, Flags: tombstoneFlag}
	tests := []struct {
		name  string
		shard uint16
		meta  Meta
		reads int
		kept  bool
	}{
		{"first copy", firstShard, loaded, 1, true},
		{"written value", spareShard, written, 1, true},
		{"tombstone", spareShard, tombstone, 1, true},
		{"rarely read spare copy", spareShard, loaded, 1, false},
		{"hot spare copy", spareShard, loaded, 2, true},
	}
	for _, tt := range tests {
		for _, place := range []string{"small ring", "main ring", "namespace", "warm-up"} {
			t.Run(tt.name+"/"+place, func(t *testing.T) {
				s := New(Options{
					Shards:        2,
					Segments:      1,
					TombstoneFlag: tombstoneFlag,
					IsSpare:       func(shard int) bool { return shard == spareShard },
				})
				defer s.Close()
				g := &s.segments[0]
				g.warmedUp = place != "warm-up"
				g.hasEvicted = true // The segment gets a ghost table.
				k := numbered(1)
				k.Shard = tt.shard
				meta := tt.meta
				from := small
				if place == "main ring" {
					meta.Frequency = maxFreq + 1
					from = main
				}
				require.NoError(t, s.Put(k, meta, nil))
				require.NoError(t, s.Put(numbered(2), loaded, nil))
				for range tt.reads {
					s.TouchHash(k.Hash)
				}

				if place == "namespace" {
					g.lockAndEvictNamespace(s, k.Namespace, 1)
				} else {
					s.used.Add(-g.processTail(s, from, keepByPolicy))
				}

				require.Equal(t, tt.kept || place == "warm-up", s.Stat(k).Exists)
				require.False(t, g.ghost.has(from, tagOf(s.mix(k.Hash))))
				check(t, s)
			})
		}
	}
}
