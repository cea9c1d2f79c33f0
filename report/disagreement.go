package report

import (
	"fmt"
	"strings"
	"time"
)

// A Disagreement describes a write that is missing from one of the key's owners
// even though anti-entropy repair has had time to run. The consistency audit
// detects such writes.
type Disagreement struct {
	Cache string `json:"cache"` // cache name
	Hash  string `json:"hash"`  // keyed hash of the key, as in Key.Hash
	// version of the write, in peercache.Version text form
	Version string    `json:"version"`
	Time    time.Time `json:"time"`    // when the write was made, by the writing node's clock
	Holders []Holder  `json:"holders"` // state of the key on each member, primary first
}

// String returns a one-line description of which owners are missing the write,
// and which owners have the write or a newer version.
func (d Disagreement) String() string {
	var missing, present []string
	for _, h := range d.Holders {
		switch {
		case h.Owner == 0 || h.Absent != "":
		case h.Written >= d.Version: // fixed-width version strings sort in version order
			present = append(present, h.Name)
		default:
			missing = append(missing, h.Name)
		}
	}
	text := fmt.Sprintf("write at %s is missing on %s",
		d.Time.UTC().Format("15:04:05.000 UTC"), strings.Join(missing, ", "))
	if len(present) > 0 {
		text += " but present on " + strings.Join(present, ", ")
	}
	return fmt.Sprintf("%s (key hash %s, cache %s)", text, d.Hash, d.Cache)
}
