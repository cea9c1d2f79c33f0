package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// ScaleSettings selects the measurements of the scale section.
type ScaleSettings struct {
	Shapes  []string // empty for all shapes
	Members []int    // in increasing order; empty for the default sizes
}

func (s *ScaleSettings) register(flags *flag.FlagSet) {
	var names []string
	for _, shape := range scaleShapes() {
		names = append(names, shape.name)
	}
	flags.Var(&listFlag{add: func(name string) error {
		if !slices.Contains(names, name) {
			return fmt.Errorf("unknown shape %q", name)
		}
		s.Shapes = append(s.Shapes, name)
		return nil
	}}, "scale-shapes", "comma-separated `shapes` of the scale section (default all):\n"+strings.Join(names, ", "))
	flags.Var(&listFlag{add: func(word string) error {
		n, err := strconv.Atoi(word)
		if err != nil || n < 3 {
			return fmt.Errorf("%q is not a size of at least 3", word)
		}
		s.Members = append(s.Members, n)
		slices.Sort(s.Members)
		return nil
	}}, "scale-members", "comma-separated cluster `sizes` of the scale section (default 5,20,50,100)")
}

// A listFlag passes each element of a comma-separated list to add.
type listFlag struct {
	text string
	add  func(string) error
}

func (l *listFlag) String() string { return l.text }

func (l *listFlag) Set(text string) error {
	l.text = text
	for word := range strings.SplitSeq(text, ",") {
		if err := l.add(word); err != nil {
			return err
		}
	}
	return nil
}

// selectedScale returns the shapes and cluster sizes to measure.
func selectedScale(set Settings) ([]scaleShape, []int) {
	shapes := slices.DeleteFunc(scaleShapes(), func(s scaleShape) bool {
		return len(set.Scale.Shapes) > 0 && !slices.Contains(set.Scale.Shapes, s.name)
	})
	switch {
	case len(set.Scale.Members) > 0:
		return shapes, set.Scale.Members
	case set.Quick:
		return shapes, []int{3}
	}
	return shapes, []int{5, 20, 50, 100}
}

const scaleContender = "peercache"

func scaleSection() *Section {
	return &Section{
		Name:  "scale",
		Title: "Large fleets with modest traffic",
		Text: "Clusters in virtual time, with a round trip of 2 ms. Requests include background work, but " +
			"not gossip.",
		Contenders:    []string{scaleContender},
		DefaultRounds: 1,
		Tables:        scaleTables,
		Chart:         scaleChart,
		Measure:       measureScale,
	}
}

// measureScale runs each selected shape and size in its own child process.
func measureScale(contender string, set Settings) (Figures, error) {
	shapes, sizes := selectedScale(set)
	if contender != scaleContender { // in a child
		return measureShape(shapes[0], sizes[0], set), nil
	}
	all := Figures{}
	for _, n := range sizes {
		for _, shape := range shapes {
			set.Scale = ScaleSettings{[]string{shape.name}, []int{n}}
			f, err := measureInSubprocess(context.Background(), "scale", shape.name, set, os.Stderr)
			if err != nil {
				return nil, fmt.Errorf("%s, %d members: %w", shape.name, n, err)
			}
			maps.Copy(all, f)
		}
	}
	return all, nil
}

// inVirtualTime runs each function in a synctest bubble. Package synctest needs a
// testing.T, which only testing.Main provides. If a function fails, testing.Main prints
// the reason and exits. Otherwise the last bubble never ends, so a process can call
// inVirtualTime only once.
func inVirtualTime(bubbles ...func(*testing.T)) {
	runtime.GOMAXPROCS(1) // more processors mostly wait for each other
	debug.SetGCPercent(300)
	os.Args = os.Args[:1]
	os.Stdout = os.Stderr
	done := make(chan struct{})
	never := make(chan struct{})
	test := func(t *testing.T) {
		for i, f := range bubbles {
			synctest.Test(t, func(t *testing.T) {
				f(t)
				if i == len(bubbles)-1 && !t.Failed() {
					close(done)
					<-never
				}
			})
		}
	}
	go testing.Main(nil, []testing.InternalTest{{Name: "bench", F: test}}, nil, nil)
	<-done
}

// measureShape runs a shape in virtual time. A process can call it only once.
func measureShape(shape scaleShape, n int, set Settings) Figures {
	var f Figures
	inVirtualTime(func(t *testing.T) {
		c := newScaleCluster(t, n, set)
		f = shape.run(c)
		f["failed"] = float64(c.failed.Load())
	})
	named := Figures{}
	if set.Verbose {
		used, _ := processTime()
		fmt.Fprintf(os.Stderr, "%s, %d members (%v of CPU):", shape.name, n, used.Round(time.Second))
		for _, metric := range slices.Sorted(maps.Keys(f)) {
			fmt.Fprintf(os.Stderr, " %s=%.4g", metric, f[metric])
		}
		fmt.Fprintln(os.Stderr)
	}
	for metric, v := range f {
		named[shape.figure(metric, n)] = v
	}
	return named
}

// scaleTables returns a table with a row for each metric and a column for each size.
func scaleTables(r *Result) [][][]string {
	shapes, sizes := selectedScale(r.Settings)
	head := []string{"shape", "members"}
	failed := []string{"all", "failed calls"}
	for _, n := range sizes {
		sum := 0.0
		for _, shape := range shapes {
			sum += r.total(scaleContender, shape.figure("failed", n))
		}
		head = append(head, strconv.Itoa(n))
		failed = append(failed, withCommas(sum))
	}
	rows := [][]string{head}
	for _, shape := range shapes {
		for _, m := range shape.metrics {
			row := []string{"`" + shape.name + "`", m.Heading}
			for _, n := range sizes {
				row = append(row, r.cell(scaleContender, Column{Figure: shape.figure(m.Figure, n), Digits: m.Digits}))
			}
			rows = append(rows, row)
		}
	}
	return [][][]string{append(rows, failed)}
}
