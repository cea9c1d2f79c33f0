package main

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	stampedeCallers = 333 // goroutines in each of the three processes
	stampedeLoad    = 50 * time.Millisecond
	stampedes       = 10 // stampedes per measurement, each on a new key
)

// stampedeSection measures loader calls and latency when many callers request
// the same uncached key at once.
func stampedeSection() *Section {
	s := &Section{
		Name:  "stampede",
		Title: "Stampede",
		Text: fmt.Sprintf("In each of three processes, %d goroutines request the same uncached key, which "+
			"takes %v to load. The table shows the loader calls across all processes and the "+
			"time until the last goroutine has the value, taking the worst result of %d keys.",
			stampedeCallers, stampedeLoad, stampedes),
		Columns: []Column{
			{Figure: "loads", Heading: "loader calls"},
			{Figure: "ms", Heading: "time, ms", Digits: 1},
			{Figure: "failed", Heading: "failed Gets", NoRatio: true},
		},
		Measure: measureStampede,
		Serve:   serveMember,
	}
	for _, t := range clusterTypes() {
		if t.Name != linearizableType {
			s.Contenders = append(s.Contenders, t.Name)
		}
	}
	return s
}

func measureStampede(contender string, set Settings) (f Figures, err error) {
	t, err := clusterTypeByName(contender)
	if err != nil {
		return nil, err
	}
	s, err := startCluster("stampede", t, stampedeLoad)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.stop()) }()
	f = Figures{"failed": 0}
	count := stampedes
	if set.Quick {
		count = 1
	}
	for i := range count {
		key := fmt.Sprint("stampede-", i)
		before := s.origin.loads.Load()
		took := make([]time.Duration, len(s.servers)+1)
		bad := make([]int64, len(took))
		errs := make([]error, len(took))
		var wg sync.WaitGroup
		for j, srv := range s.servers {
			wg.Go(func() {
				line, err := srv.request(key)
				if err == nil {
					took[j], bad[j], err = parseStampedeReply(line)
				}
				errs[j] = err
			})
		}
		last := len(s.servers)
		took[last], bad[last] = getConcurrently(s.local, key, stampedeCallers)
		wg.Wait()
		if err := errors.Join(errs...); err != nil {
			return nil, err
		}
		f["loads"] = max(f["loads"], float64(s.origin.loads.Load()-before))
		f["ms"] = max(f["ms"], float64(slices.Max(took).Microseconds())/1e3)
		for _, n := range bad {
			f["failed"] += float64(n)
		}
	}
	return f, nil
}
