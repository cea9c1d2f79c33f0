package repair

// Stats describes the progress of shard transfer and repair. The totals count
// from the start of the node.
type Stats struct {
	// Syncing is the number of shards that need a transfer or a repair.
	Syncing int
	// Pending is the number of (shard, replica) pairs in which the replica may
	// be behind this node.
	Pending int
	// Received and Sent are the total bytes of shard transfers.
	Received, Sent int64
	// Omitted is the number of shards and entries that could not be copied.
	Omitted int64
	// PartitionHeals is the number of times that this node has merged with the
	// other side of a partition.
	PartitionHeals int64
}

// Stats returns the current transfer and repair statistics.
func (s *Shards) Stats() Stats {
	return Stats{
		Syncing: s.syncingCount(), Pending: int(s.antiEntropy.pending.Load()),
		Received: s.traffic.received.Load(), Sent: s.traffic.sent.Load(),
		Omitted: s.failures.count.Load(), PartitionHeals: s.partitionHeals.Load(),
	}
}
