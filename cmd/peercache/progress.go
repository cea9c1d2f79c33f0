package main

import (
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"
)

const (
	barWidth       = 30
	redrawInterval = 100 * time.Millisecond
)

// A bar is a terminal progress bar. It is safe for concurrent use.
type bar struct {
	out   io.Writer // nil if the output is not a terminal or the bar has ended
	label string
	start time.Time

	mu    sync.Mutex
	drawn time.Time // time of the last redraw, or zero if never drawn; guarded by mu
}

func (t *tool) newBar(what string) *bar {
	b := &bar{label: what, start: time.Now()}
	if isTerminal(t.errs) && os.Getenv("TERM") != "dumb" {
		b.out = t.errs
	}
	return b
}

// show redraws the bar, at most once per redrawInterval. The arguments are the
// number of bytes completed and the total size, which is 0 if unknown.
func (b *bar) show(done, total int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now()
	if b.out == nil || now.Sub(b.drawn) < redrawInterval {
		return
	}
	b.drawn = now
	took := now.Sub(b.start)
	rate := int64(float64(done) / max(took, time.Millisecond).Seconds())
	line := fmt.Sprintf("%s %s, %s/s", b.label, sizeOf(done), sizeOf(rate))
	if total > 0 && done > 0 {
		part := min(float64(done)/float64(total), 1)
		full := int(part * barWidth)
		left := time.Duration(float64(took) * (1 - part) / part).Round(time.Second)
		line = fmt.Sprintf("%s [%s%s] %3.0f %%, %s left", line,
			strings.Repeat("#", full), strings.Repeat(".", barWidth-full), 100*part, left)
	}
	// Disable line wrapping so that a narrow terminal truncates the line.
	fmt.Fprintf(b.out, "\r\x1b[?7l%s\x1b[K\x1b[?7h", line)
}

// end erases the bar and disables further updates.
func (b *bar) end() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.out != nil && !b.drawn.IsZero() {
		fmt.Fprint(b.out, "\r\x1b[K")
	}
	b.out = nil
}

// sizeOf formats a byte count in binary units, with up to three significant
// digits.
func sizeOf(bytes int64) string {
	size := float64(bytes)
	unit := 0
	for size >= 1000 && unit < 4 {
		size /= 1024
		unit++
	}
	digits := 0
	if unit > 0 && size < 10 {
		digits = 1
	}
	return fmt.Sprintf("%.*f %s", digits, size, []string{"B", "KiB", "MiB", "GiB", "TiB"}[unit])
}
