package protocol

import (
	"time"
)

const (
	MaxNameBytes         = 128
	MaxZoneBytes         = 64
	MaxHostBytes         = 253 // as long as a DNS name may be
	MaxAddrBytes         = MaxHostBytes + len(":65535")
	MaxWeight            = 1 << 16
	MaxReplicationFactor = 16
	MaxValueBytes        = 1 << 30
	DefaultMaxValueBytes = 16 << 20
	DefaultWeight        = 1
)

// Bounds of what travels.
const (
	MaxKeyBytes   = 64 << 10
	MaxCacheName  = 255
	MaxBatchItems = 1 << 16
	MaxBatchBytes = 8 << 20 // of one request or reply with several entries, unless one entry alone is larger
)

const (
	MaxLocalNamespaces  = 1 << 12 // caches that this process made
	MaxRemoteNamespaces = 1 << 12 // others that hold something here
	maxNamespaces       = MaxLocalNamespaces + MaxRemoteNamespaces
)

// MaxTTL is the longest time to live; a longer one is cut to it.
const MaxTTL = 100 * 365 * 24 * time.Hour

// MaxIdle is the longest time for which an entry that nobody reads may live on for that reason.
const MaxIdle = 30 * 24 * time.Hour
