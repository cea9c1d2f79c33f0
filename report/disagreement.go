package report

import (
	"fmt"
	"strings"
	"time"
)

// A Disagreement describes a write that the consistency audit found to be
// missing from an owner of the key, even after anti-entropy repair had time to
// run.
type Disagreement struct {
	Cache string `json:"cache"` // cache name
	Hash  string `json:"hash"`  // key hash, as 16 hexadecimal digits
	// version of the write, in peercache.Version text form
	Version string    `json:"version"`
	Time    time.Time `json:"time"`    // time of the write on the writing node's clock
	Holders []Holder  `json:"holders"` // state of the key on each member, primary first
}

// String returns a one-line description that lists the owners that are missing
// the write and the owners that have the write or a newer version.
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
