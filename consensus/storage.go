package consensus

import (
	"math"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
)

// The approximate sizes of an entry without its data, in memory and in a message.
const (
	entryOverhead    = 144
	entryHeaderBytes = 16
)

// A storage is a Raft log that knows its size. It need not be written to disk,
// because a restarted process never rejoins under the same replica ID.
type storage struct {
	*raft.MemoryStorage
	conf      *raftpb.ConfState // configuration as of the applied index
	applied   uint64            // index of the last entry processed by Output
	bytes     int64             // memory of all entries
	compacted int64             // bytes after a compaction in the current tick, or 0
}

// Snapshot implements raft.Storage. The snapshot has no data, because package group
// transfers the state machine separately.
func (s *storage) Snapshot() (*raftpb.Snapshot, error) {
	term, err := s.Term(s.applied)
	must(err)
	meta := &raftpb.SnapshotMetadata{Index: new(s.applied), Term: &term, ConfState: s.conf}
	return &raftpb.Snapshot{Metadata: meta}, nil
}

// restore replaces the log with a snapshot.
func (s *storage) restore(snapshot *raftpb.Snapshot) {
	must(s.ApplySnapshot(snapshot))
	meta := snapshot.GetMetadata()
	s.conf = meta.GetConfState()
	s.applied = meta.GetIndex()
	s.bytes = 0
}

// append adds entries to the log, and removes any entries that they overwrite.
func (s *storage) append(entries []*raftpb.Entry) {
	if len(entries) > 0 {
		s.bytes += sizeOf(entries...) - sizeOf(s.from(entries[0].GetIndex())...)
		must(s.Append(entries))
	}
}

// discard removes the oldest entries until the log takes at most keep bytes. It
// removes no entry after the index upTo.
func (s *storage) discard(upTo uint64, keep int64) {
	first, _ := s.FirstIndex()
	last := first - 1
	for ; last < upTo && s.bytes > keep; last++ {
		e, err := s.Entries(last+1, last+2, math.MaxUint64)
		must(err)
		s.bytes -= sizeOf(e...)
	}
	if last >= first {
		must(s.Compact(last))
	}
}

// from returns the entries from index to the end of the log.
func (s *storage) from(index uint64) []*raftpb.Entry {
	last, _ := s.LastIndex()
	if index > last {
		return nil
	}
	entries, err := s.Entries(index, last+1, math.MaxUint64)
	must(err)
	return entries
}

func (s *storage) Bytes() int64 { return s.bytes }

func (s *storage) Tail() (protocol.LogEnd, []group.Entry) {
	index, _ := s.LastIndex()
	term, _ := s.Term(index)
	return protocol.LogEnd{Term: term, Index: index}, appendProposed(nil, s.from(s.applied+1))
}

func sizeOf(entries ...*raftpb.Entry) (bytes int64) {
	for _, e := range entries {
		bytes += entryOverhead + int64(cap(e.GetData()))
	}
	return bytes
}

// isProposed reports whether e was passed to Propose. Raft adds other entries itself.
func isProposed(e *raftpb.Entry) bool {
	return e.GetType() == raftpb.EntryNormal && len(e.GetData()) > 0
}

// appendProposed appends the entries that were passed to Propose.
func appendProposed(dst []group.Entry, entries []*raftpb.Entry) []group.Entry {
	for _, e := range entries {
		if isProposed(e) {
			dst = append(dst, toEntry(e))
		}
	}
	return dst
}

func toEntry(e *raftpb.Entry) group.Entry {
	return group.Entry{Term: e.GetTerm(), Index: e.GetIndex(), Data: e.GetData()}
}
