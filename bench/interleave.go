package main

import "time"

// timeSlice is how long one side of a comparison runs before the other side
// takes its turn. It is short because the speed of a shared machine changes
// within seconds, and both sides should run under the same conditions.
const timeSlice = 50 * time.Millisecond

// interleave calls a and b alternately for the given duration. It returns the
// median result of each function and the median of the pairwise ratios a/b.
func interleave(length time.Duration, a, b func() (float64, error)) (medianA, medianB, ratio float64, err error) {
	var as, bs, ratios []float64
	for start := time.Now(); len(ratios) == 0 || time.Since(start) < length; {
		x, err := a()
		if err != nil {
			return 0, 0, 0, err
		}
		y, err := b()
		if err != nil {
			return 0, 0, 0, err
		}
		as = append(as, x)
		bs = append(bs, y)
		ratios = append(ratios, x/y)
	}
	return summarize(as).median, summarize(bs).median, summarize(ratios).median, nil
}
