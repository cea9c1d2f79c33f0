package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := command(ctx, os.Args[1:], os.Stdout, os.Stderr); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func command(ctx context.Context, args []string, out, diag io.Writer) error {
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	flags.SetOutput(diag)
	var names []string
	for _, s := range sections() {
		names = append(names, s.Name)
	}
	only := flags.String("only", "",
		"comma-separated `sections` to run (default all):\n"+strings.Join(names, ", "))
	against := flags.String("against", "",
		"run only competitors whose names contain one of these comma-separated `strings`")
	rounds := flags.Int("rounds", 0,
		"number of times to measure each contender\n"+
			"(default 5; service: 3; misses, capacity, rows, scale and scaledown: 1)")
	write := flags.String("write", "",
		"update the measured sections in this Markdown `file` instead of printing them")
	chart := flags.String("chart", "", "draw the first selected section that has a chart in this SVG `file`")
	var set Settings
	set.Service.register(flags)
	set.Scale.register(flags)
	set.ScaleDown.register(flags)
	flags.IntVar(&set.MissesTurns, "misses-turns", 15,
		"number of turns in which the misses section measures the CPU time of each contender")
	flags.BoolVar(&set.Verbose, "v", false, "print details of each measurement, such as the share of local reads")
	flags.DurationVar(&set.Time, "time", 500*time.Millisecond, "duration of each timed loop")
	flags.StringVar(&set.Traces, "traces", "",
		"`directory` of traces for the sections ratio, capacity and rows: *.trace (4-byte big-endian keys),\n"+
			"*.arc or *.lis (ARC text format), optionally as .gz or .xz (requires xz)")
	flags.BoolVar(&set.Quick, "quick", false, "run a small smoke test; the results are not meaningful")
	measure := flags.String("measure", "", "internal: section to measure in a child process")
	serve := flags.String("serve", "", "internal: section to serve in a child process")
	contender := flags.String("contender", "", "internal: contender for -measure or -serve")
	settings := flags.String("settings", "", "internal: JSON settings for -measure")
	if err := flags.Parse(args); errors.Is(err, flag.ErrHelp) {
		return nil
	} else if err != nil {
		return err
	}
	switch {
	case *measure != "":
		return runMeasurement(*measure, *contender, *settings, out)
	case *serve != "":
		return runServer(*serve, *contender, flags.Args())
	}

	wanted := names
	if *only != "" {
		wanted = strings.Split(*only, ",")
	}
	for _, name := range wanted {
		if _, err := sectionByName(name); err != nil {
			return err
		}
	}
	provenance := wrap(fmt.Sprintf("Measured on %s (%s, %s/%s, %d cores) with `go run . %s`.\n\n",
		time.Now().Format(time.DateOnly), runtime.Version(), runtime.GOOS, runtime.GOARCH,
		runtime.NumCPU(), commandLine(flags)))
	if *write == "" {
		fmt.Fprint(out, pageHead)
	}
	for _, s := range sections() {
		if !slices.Contains(wanted, s.Name) {
			continue
		}
		var parts []string
		if *against != "" {
			parts = strings.Split(*against, ",")
		}
		r, err := run(ctx, s, cmp.Or(*rounds, s.DefaultRounds, 5), parts, set, diag)
		if err != nil {
			return err
		}
		var text strings.Builder
		r.print(&text)
		text.WriteString(provenance)
		if *write == "" {
			_, err = io.WriteString(out, text.String())
		} else {
			err = writeSection(*write, text.String())
		}
		if err != nil {
			return err
		}
		if *chart != "" && s.Chart != nil {
			svg, err := s.Chart(r)
			if err != nil {
				return err
			}
			if err := os.WriteFile(*chart, svg, 0o666); err != nil {
				return err
			}
			*chart = ""
		}
	}
	return nil
}

// pageHead is the beginning of a new results page.
const pageHead = "# Benchmark results\n\n" +
	"Each cell shows the median over all rounds, with the range in parentheses.\n" +
	"× is the ratio to the best competitor in the same column.\n\n"

// writeSection writes a Markdown section to file. If the file already has a
// section with the same title, that section is replaced up to the next heading.
// Otherwise the new section is appended.
func writeSection(file, section string) error {
	page, err := os.ReadFile(file)
	if errors.Is(err, os.ErrNotExist) {
		page = []byte(pageHead)
	} else if err != nil {
		return err
	}
	title, _, _ := strings.Cut(section, "\n")
	before, old, _ := strings.Cut(string(page), "\n"+title+"\n")
	if _, after, ok := strings.Cut(old, "\n#"); ok {
		section += "#" + after
	}
	return os.WriteFile(file, []byte(strings.TrimSpace(before)+"\n\n"+strings.TrimSpace(section)+"\n"), 0o666)
}

// commandLine formats the flags that were set, for display in the results. It
// omits directory paths, which are specific to this machine.
func commandLine(flags *flag.FlagSet) string {
	var words []string
	flags.Visit(func(f *flag.Flag) {
		value := f.Value.String()
		switch f.Name {
		case "traces":
			value = "DIR"
		case "write", "chart", "service-profile":
			value = filepath.Base(value)
		}
		words = append(words, "-"+f.Name)
		if value != "true" {
			words = append(words, value)
		}
	})
	return strings.Join(words, " ")
}
