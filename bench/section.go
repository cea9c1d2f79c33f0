package main

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"
)

// Figures holds the results of one measurement, keyed by metric name.
type Figures map[string]float64

// Settings holds the command-line options that are passed to every measurement.
type Settings struct {
	Time    time.Duration // duration of one timed loop
	Traces  string        // directory of trace files, if any
	Quick   bool          // whether to run only a small smoke test
	Verbose bool          // whether to print details to standard error

	MissesTurns int // measured turns of each contender in the misses section

	Service   ServiceSettings
	Scale     ScaleSettings
	ScaleDown ScaleDownSettings
}

// A Section is one benchmark. It produces one table in the results.
type Section struct {
	Name  string // name accepted by the -only flag
	Title string
	Text  string // description printed above the table

	Contenders []string
	Columns    []Column
	// Rounds caps the number of rounds for this section, even if the -rounds
	// flag is higher. Zero means no limit.
	Rounds int
	// DefaultRounds, if not zero, is the number of rounds when the -rounds flag
	// is not set.
	DefaultRounds int
	// Transposed prints one column per contender and one row per metric, sorted
	// by metric name.
	Transposed bool
	// Paired is true if each contender is a pairing of peercache with a
	// competitor.
	Paired bool
	Means  []Mean
	// Tables, if not nil, returns the tables to print instead of the default
	// table. A table is a list of rows, the first of which holds the headings.
	Tables func(r *Result) [][][]string
	// Chart, if not nil, draws the results as an SVG image for the -chart flag.
	Chart func(r *Result) ([]byte, error)

	// Measure measures a contender once. It runs in a separate process.
	Measure func(contender string, s Settings) (Figures, error)

	// Alternate, if not nil, measures further metrics after the last round, with
	// all contenders running side by side. It runs in the main process, and
	// returns the results of each contender, with one element per turn.
	Alternate func(
		ctx context.Context, contenders []string, s Settings, progress io.Writer,
	) (map[string][]Figures, error)

	// Serve, if not nil, runs the server side of a measurement. It runs in a
	// child process, which Measure starts by calling startServer. Serve must
	// print one line when it is ready and keep running until standard input is
	// closed.
	Serve func(contender string, args []string) error
}

// A Column describes how one metric is displayed in a table.
type Column struct {
	Figure         string // key in Figures
	Heading        string // column heading, including the unit
	Digits         int    // number of decimal places
	HigherIsBetter bool   // whether the best result is the highest
	NoRatio        bool   // whether to omit the ratio to the best competitor
}

// A Mean is an extra row in a transposed table. The row shows the average of
// all metrics whose names satisfy Match.
type Mean struct {
	Heading string
	Match   func(figure string) bool
}

// isPeercache reports whether contender is a configuration of peercache rather
// than a competitor.
func isPeercache(contender string) bool {
	return len(contender) >= len("peercache") && contender[:len("peercache")] == "peercache"
}

// sections returns all sections in the order in which they are printed.
func sections() []*Section {
	return slices.Concat([]*Section{
		serviceSection(),
		missesSection(),
		capacitySection(),
		rowsSection(),
		freshSection(),
		duelSection(),
		hitSection(),
		mixedSection(),
		setSection(),
		ratioSection(),
		memorySection(),
		peakSection(),
	}, peerSections(), []*Section{
		besideSection(),
		manySection(),
		batchSection(),
		replicatedSection(),
		turnsSection(),
		stampedeSection(),
		waitingSection(),
		failoverSection(),
		fleetSection(),
		scaleSection(),
		scaleDownSection(),
		frontSection(),
		snapshotSection(),
		restartSection(),
	})
}

func sectionByName(name string) (*Section, error) {
	for _, s := range sections() {
		if s.Name == name {
			return s, nil
		}
	}
	return nil, fmt.Errorf("unknown section %q", name)
}
