package main

import "time"

// turn is how long one of two things is timed before the other is. A machine that is shared changes its speed within seconds.
const turn = 50 * time.Millisecond

// inTurns takes figures from a and b in turns. It returns the median of each, and that of a over b in the pairs of turns.
func inTurns(length time.Duration, a, b func() (float64, error)) (ofA, ofB, ratio float64, err error) {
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
		as, bs, ratios = append(as, x), append(bs, y), append(ratios, x/y)
	}
	return summarize(as).median, summarize(bs).median, summarize(ratios).median, nil
}
