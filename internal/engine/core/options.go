package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/startup"
	"github.com/peercache/peercache/internal/model/version"
)

// Options holds the fields of peercache.Options that a core uses, with the defaults
// applied. In the function fields, a value is a *V in an interface. Each field must
// have the same name as in peercache.Options, because the status page lists the
// fields by reflection.
type Options struct {
	Load               func(ctx context.Context, key string) (any, error)
	LoadMany           func(ctx context.Context, keys []string) (map[string]any, error)
	LoadManyMax        int
	LoadTimeout        time.Duration
	MaxLoads           int
	Consistency        Consistency
	TTL                time.Duration
	IdleTTL            time.Duration
	LoadTTL            func(key string, v any) time.Duration
	NegativeTTL        time.Duration
	TTLJitter          float64
	RefreshAfter       time.Duration
	StaleIfError       time.Duration
	StaleTimeout       time.Duration
	ErrorBackoff       time.Duration
	SourceLag          time.Duration
	TagsFor            func(key string, v any) []string
	DisableNearLeases  bool
	NearTTL            time.Duration
	DisableCompression bool
	ReadReplicas       bool
	MaxBytes           int64
	MinBytes           int64
	Errors             []error

	// Startup holds the settings that applications cannot see. The status page omits them.
	Startup startup.CacheSettings
}

// Consistency has the same values as peercache.Consistency.
type Consistency uint8

// The consistency models.
const (
	Available Consistency = iota
	Linearizable
)

// String returns "Available" or "Linearizable".
func (c Consistency) String() string { return [...]string{"Available", "Linearizable"}[min(c, 1)] }

// ApplyOptions applies the peercache.SetOption arguments of one call to o. It is nil if
// the call has no options. The core must not store it, or each call with options would
// allocate the function.
type ApplyOptions func(o *SetOptions)

// SetOptions is the combined effect of the peercache.SetOption arguments of one call.
type SetOptions struct {
	TTL        time.Duration    // 0 means no expiry
	Expiry     time.Time        // if not zero, takes precedence over TTL
	HasTTL     bool             // whether the call has chosen TTL or Expiry
	KeepTTL    bool             // whether to keep the existing expiry
	Cond       bool             // whether the key must have the version Base
	Base       version.Version  // zero for a key without a value
	Tags       []string         // from WithTags
	KeptTags   protocol.Tags    // tags of the value that is replaced
	KeptFrom   any              // if not nil, the old value; its TagsFor tags are removed from KeptTags
	VersionOut *version.Version // receives the new version, if not nil

	ownLoad bool // whether the value comes from the function of GetOrLoad or GetManyOrLoad
}

// applyOptions applies opts to the cache's defaults. The caller must not modify
// the result.
func (c *core) applyOptions(opts ApplyOptions) *SetOptions {
	if opts == nil {
		return &c.defaultSet
	}
	o := new(c.defaultSet)
	opts(o)
	return o
}

// setOptions is like applyOptions, but also validates the options of a write.
func (c *core) setOptions(opts ApplyOptions) (*SetOptions, error) {
	o := c.applyOptions(opts)
	if o.TTL < 0 {
		return o, fmt.Errorf("peercache: WithTTL: %v is negative", o.TTL)
	}
	return o, nil
}

// reportVersion stores the version of w in o.VersionOut if the caller requested
// it and the write was applied.
func (o *SetOptions) reportVersion(w *replication.Write) {
	if o.VersionOut != nil && (w.Err == nil || errors.Is(w.Err, protocol.ErrPartialWrite)) {
		*o.VersionOut = version.Version{}
		if w.Flags&protocol.FlagTombstone == 0 {
			*o.VersionOut = w.Version()
		}
	}
}

// lifetime returns the TTL of a value that is stored now. It is 0 for no expiry, and
// negative if the expiry time has passed.
func (o *SetOptions) lifetime(c clock.Clock) time.Duration {
	if o.Expiry.IsZero() {
		return o.TTL
	}
	return cmp.Or(o.Expiry.Sub(c.Now()), -1)
}
