package repair

// Stats says how far copying is, and what it moved since the start.
type Stats struct {
	Syncing        int   // shards being filled or mended
	Pending        int   // shards, counted once for each other holder that may lack something of them
	Received, Sent int64 // bytes
	Omitted        int64 // shards and entries that could not be copied
	PartitionHeals int64 // how often another side of a split was met
}

// Stats returns them.
func (s *Shards) Stats() Stats {
	return Stats{
		Syncing: s.syncingCount(), Pending: int(s.antiEntropy.pending.Load()),
		Received: s.traffic.received.Load(), Sent: s.traffic.sent.Load(),
		Omitted: s.failures.count.Load(), PartitionHeals: s.partitionHeals.Load(),
	}
}
