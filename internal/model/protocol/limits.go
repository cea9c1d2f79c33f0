package protocol

import (
	"time"
)

// Limits and defaults for the configuration of a member.
const (
	MaxNameBytes         = 128
	MaxZoneBytes         = 64
	MaxHostBytes         = 253 // maximum length of a DNS name
	MaxAddrBytes         = MaxHostBytes + len(":65535")
	MaxWeight            = 1 << 16
	MaxReplicationFactor = 16
	MaxValueBytes        = 1 << 30
	DefaultMaxValueBytes = 16 << 20
	DefaultWeight        = 1
)

// Size limits for requests and replies.
const (
	MaxKeyBytes   = 64 << 10
	MaxCacheName  = 255
	MaxBatchItems = 1 << 16
	// MaxBatchBytes limits the size of a message with multiple entries. A
	// message with a single entry may be larger.
	MaxBatchBytes = 8 << 20
)

// Limits on the number of namespaces of a node.
const (
	MaxLocalNamespaces = 1 << 12 // caches created in this process
	// MaxRemoteNamespaces limits the caches that store data on this node but
	// were created only on its peers.
	MaxRemoteNamespaces = 1 << 12
	maxNamespaces       = MaxLocalNamespaces + MaxRemoteNamespaces
)

// MaxTTL is the maximum time to live. Longer TTLs are clamped to MaxTTL.
const MaxTTL = 100 * 365 * 24 * time.Hour

// MaxIdle is the maximum idle TTL.
const MaxIdle = 30 * 24 * time.Hour
