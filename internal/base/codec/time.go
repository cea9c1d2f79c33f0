package codec

import (
	"sync"
	"sync/atomic"
	"time"
)

// A time is a tagTime (RFC 9581) with a map that has these keys. A time in UTC has
// only the first two.
const (
	keySeconds = 1
	keyNanos   = -9
	keyZone    = -10 // name of a zone in the time zone database, or "Local"
	// Other decoders ignore the following private keys, because they are negative.
	keyOffset    = -100 // seconds east of UTC
	keyFixedZone = -101 // name of a zone from time.FixedZone, instead of keyZone
)

func appendTime(b []byte, t time.Time) []byte {
	isUTC := t.Location() == time.UTC
	keys := byte(4)
	if isUTC {
		keys = 2
	}
	b = append(append(b, tagTime...), majorMap|keys)
	b = appendInt(appendInt(b, keySeconds), t.Unix())
	b = appendInt(appendInt(b, keyNanos), int64(t.Nanosecond()))
	if isUTC {
		return b
	}
	key := int64(keyZone)
	zone := t.Location().String()
	if t.Location() == time.Local {
		zone = "Local" // With $TZ, the location has the name of that zone.
	} else if hasFixedZone(t) {
		key = keyFixedZone
	}
	_, offset := t.Zone()
	b = appendString(appendInt(b, key), zone)
	return appendInt(appendInt(b, keyOffset), int64(offset))
}

// hasFixedZone reports whether the location of t is no more than a name and an offset.
func hasFixedZone(t time.Time) bool {
	if abbreviation, _ := t.Zone(); abbreviation != t.Location().String() {
		return false
	}
	start, end := t.ZoneBounds()
	return start.IsZero() && end.IsZero()
}

// time reads the map that follows tagTime.
func (r *reader) time() time.Time {
	var seconds, nanos, offset, zoneKey int64
	var zone string
	first, n := r.head()
	if first&majorMask != majorMap {
		r.fail()
	}
	for ; n > 0 && !r.failed; n-- {
		switch key := r.int(); key {
		case keySeconds:
			seconds = r.int()
		case keyNanos:
			nanos = r.int()
		case keyOffset:
			offset = r.int()
		case keyZone, keyFixedZone:
			zone = string(r.text())
			zoneKey = key
		default:
			r.skip()
		}
	}
	t := time.Unix(seconds, nanos).UTC()
	switch zoneKey {
	case 0:
		return t
	case keyZone:
		if zone == "Local" && r.inKey {
			return t.Local() // No lookup would find a key in another location.
		}
		// This machine may have another local zone, other rules, or no zone database.
		// The time then keeps only its offset.
		inZone := t.In(loadLocation(zone))
		if _, actual := inZone.Zone(); inZone.Location() != time.UTC && int64(actual) == offset {
			return inZone
		}
		if zone == "Local" {
			zone = ""
		}
	}
	return t.In(time.FixedZone(zone, int(offset)))
}

// Limits of the cache of locations, whose names come from the decoded data.
const maxLocations, maxZoneName = 4096, 64

var (
	locations     sync.Map // zone name to *time.Location
	locationCount atomic.Int64
)

// loadLocation is like time.LoadLocation, but caches its results. It returns UTC if
// there is no such zone.
func loadLocation(name string) *time.Location {
	if name == "Local" {
		return time.Local
	}
	if known, ok := locations.Load(name); ok {
		return known.(*time.Location)
	}
	if len(name) > maxZoneName {
		return time.UTC
	}
	location, err := time.LoadLocation(name)
	if err != nil {
		location = time.UTC
	}
	if locationCount.Add(1) <= maxLocations {
		locations.Store(name, location)
	}
	return location
}
