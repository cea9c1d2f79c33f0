package main

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"strconv"

	"github.com/peercache/peercache"
)

// A peakWorkload is a sequence of phases. Each phase is a function that returns
// the size of the next value.
type peakWorkload struct {
	name   string
	phases []func() int
}

func peakWorkloads() []peakWorkload {
	fixed := func(size int) func() int { return func() int { return size } }
	// mixed returns sizes from 64 bytes to 1 MiB with a log-uniform distribution.
	mixed := func() int { return int(math.Exp2(6 + 14*rand.Float64())) }
	return []peakWorkload{
		{"16 bytes", []func() int{fixed(16)}},
		{"128 bytes", []func() int{fixed(128)}},
		{"4 KiB", []func() int{fixed(4 << 10)}},
		{"100 KiB", []func() int{fixed(100 << 10)}},
		{"1 MiB", []func() int{fixed(1 << 20)}},
		{"mixed, 64 bytes to 1 MiB", []func() int{mixed}},
		{"changing sizes", []func() int{
			fixed(2500), fixed(100 << 10), fixed(128), fixed(1 << 20), fixed(5000), mixed,
		}},
	}
}

// peakSection measures how much memory a full node needs.
func peakSection() *Section {
	var names []string
	for _, w := range peakWorkloads() {
		names = append(names, w.name)
	}
	return &Section{
		Name:  "peak",
		Title: "Peak memory",
		Text: "One node with `MaxBytes` of 256 MiB and no `GOMEMLIMIT` is filled three times over. The peak " +
			"is resident memory beyond that of the empty process.",
		Contenders: names,
		Rounds:     3,
		Columns: []Column{
			{Figure: "writes", Heading: "writes only, × MaxBytes", Digits: 2, NoRatio: true},
			{Figure: "reads", Heading: "with reads, × MaxBytes", Digits: 2, NoRatio: true},
			{Figure: "empty", Heading: "empty process, MiB", NoRatio: true},
		},
		Measure: measurePeak,
	}
}

func measurePeak(workload string, s Settings) (Figures, error) {
	maxBytes := 256 << 20
	if s.Quick {
		maxBytes = 8 << 20
	}
	ctx := context.Background()
	n, err := peercache.Start(ctx, peercache.Config{MaxBytes: int64(maxBytes)})
	if err != nil {
		return nil, err
	}
	defer n.Close()
	c, err := peercache.New(n, "bench", peercache.Options[[]byte]{})
	if err != nil {
		return nil, err
	}
	empty := residentBytes()
	figures := Figures{"empty": float64(empty) / (1 << 20)}
	keys := 0
	// The peak cannot be reset, so the run that needs less memory comes first.
	for _, figure := range []string{"writes", "reads"} {
		for _, w := range peakWorkloads() {
			for _, size := range w.phases {
				if w.name == workload && err == nil {
					keys, err = churn(ctx, c, keys, 3*maxBytes, size, figure == "reads")
				}
			}
		}
		figures[figure] = float64(peakResidentBytes()-empty) / float64(maxBytes)
	}
	return figures, err
}

// churn writes entries with a total of about the given number of bytes. It
// numbers the keys from first, and returns the next unused number.
func churn(
	ctx context.Context, c *peercache.Cache[[]byte], first, bytes int, size func() int, read bool,
) (next int, err error) {
	const entryOverhead = 80
	for next = first; bytes > 0; next++ {
		value := make([]byte, size())
		bytes -= len(value) + entryOverhead
		if err := c.Set(ctx, strconv.Itoa(next), value); err != nil {
			return next, err
		}
		if read && next%2 == 0 {
			// The square favors recent keys, so some of them are read repeatedly.
			age := int(math.Pow(rand.Float64(), 2) * float64(next-first) / 8)
			if _, err := c.Get(ctx, strconv.Itoa(next-age)); err != nil && !errors.Is(err, peercache.ErrNotFound) {
				return next, err
			}
		}
	}
	return next, nil
}
