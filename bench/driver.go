package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"
)

// A Result holds the measurements of one section. Figures maps each contender
// to its results, with one element per round and per turn of Section.Alternate.
type Result struct {
	Section  *Section
	Settings Settings
	Figures  map[string][]Figures
	Failed   map[string]error // errors of failed contenders, by name
}

// run measures every contender of section s once per round, rotating the order
// between rounds. A non-empty "only" list filters the competitors: a competitor
// is measured only if its name contains one of the listed strings.
func run(
	ctx context.Context, s *Section, rounds int, only []string, set Settings, progress io.Writer,
) (*Result, error) {
	if s.Rounds > 0 {
		rounds = min(rounds, s.Rounds)
	}
	r := &Result{Section: s, Settings: set, Figures: map[string][]Figures{}, Failed: map[string]error{}}
	for round := range rounds {
		for i := range s.Contenders {
			c := s.Contenders[(i+round)%len(s.Contenders)]
			isCompetitor := !isPeercache(c) || s.Paired
			filteredOut := len(only) > 0 && isCompetitor && !containsAny(only, c)
			if filteredOut || r.Failed[c] != nil {
				continue
			}
			fmt.Fprintf(progress, "%s %d/%d: %s\n", s.Name, round+1, rounds, c)
			f, err := measureInSubprocess(ctx, s.Name, c, set, progress)
			if ctx.Err() != nil {
				return r, ctx.Err()
			}
			if err != nil {
				fmt.Fprintf(progress, "%s: %s: %v\n", s.Name, c, err)
				r.Failed[c] = err
				continue
			}
			r.Figures[c] = append(r.Figures[c], f)
		}
	}
	if s.Alternate == nil {
		return r, nil
	}
	measured := slices.DeleteFunc(slices.Clone(s.Contenders), func(c string) bool {
		return len(r.Figures[c]) == 0 || r.Failed[c] != nil
	})
	turns, err := s.Alternate(ctx, measured, set, progress)
	if err != nil {
		return r, fmt.Errorf("%s: %w", s.Name, err)
	}
	for c, figures := range turns {
		r.Figures[c] = append(r.Figures[c], figures...)
	}
	return r, nil
}

func containsAny(parts []string, name string) bool {
	for _, p := range parts {
		if strings.Contains(name, p) {
			return true
		}
	}
	return false
}

// measureInSubprocess runs one measurement in a child process and returns the
// results. In verbose mode, it copies the child's standard error to progress.
func measureInSubprocess(
	ctx context.Context, section, contender string, set Settings, progress io.Writer,
) (Figures, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Minute)
	defer cancel()
	arg, err := json.Marshal(set)
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, os.Args[0],
		"-measure", section, "-contender", contender, "-settings", string(arg))
	var out, diag bytes.Buffer
	cmd.Stdout = &out
	cmd.Stderr = &diag
	if set.Verbose {
		cmd.Stderr = io.MultiWriter(&diag, progress)
	}
	if err := cmd.Run(); err != nil {
		return nil, fmt.Errorf("%w: %s", err, bytes.TrimSpace(diag.Bytes()))
	}
	var f Figures
	if err := json.Unmarshal(out.Bytes(), &f); err != nil {
		return nil, fmt.Errorf("decoding measurement results: %w", err)
	}
	return f, nil
}

// runMeasurement implements the -measure flag. It measures one contender in the
// current process and writes the results to out as JSON.
func runMeasurement(section, contender string, settings string, out io.Writer) error {
	s, err := sectionByName(section)
	if err != nil {
		return err
	}
	var set Settings
	if err := json.Unmarshal([]byte(settings), &set); err != nil {
		return err
	}
	f, err := s.Measure(contender, set)
	if err != nil {
		return err
	}
	return json.NewEncoder(out).Encode(f)
}

// A server is a child process that acts as the remote side of a measurement.
type server struct {
	readyLine string // first line of output, printed once the server is ready
	cmd       *exec.Cmd
	stdin     io.WriteCloser
	out       *bufio.Reader
	killed    bool // whether kill was called
}

// startServer runs the section's Serve function in a child process, with env
// added to its environment, and waits until the process is ready. The caller
// must call stop.
func startServer(section, contender string, env []string, args ...string) (*server, error) {
	cmd := exec.Command(os.Args[0], append([]string{"-serve", section, "-contender", contender}, args...)...)
	cmd.Env = append(os.Environ(), env...)
	cmd.Stderr = os.Stderr
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	out := bufio.NewReader(stdout)
	line, err := out.ReadString('\n')
	if err != nil {
		err = fmt.Errorf("%s: starting server for %s: %w", section, contender, err)
		return nil, errors.Join(err, stdin.Close(), cmd.Wait())
	}
	return &server{readyLine: strings.TrimSpace(line), cmd: cmd, stdin: stdin, out: out}, nil
}

// request writes a line to the server's standard input and returns the next
// line of its output.
func (s *server) request(line string) (string, error) {
	if _, err := fmt.Fprintln(s.stdin, line); err != nil {
		return "", err
	}
	reply, err := s.out.ReadString('\n')
	return strings.TrimSpace(reply), err
}

// kill terminates the server, even if it is suspended. A later call to stop
// ignores the exit status.
func (s *server) kill() {
	s.killed = true
	_ = s.cmd.Process.Kill()
}

// stop closes the server's standard input and waits for the process to exit.
func (s *server) stop() error {
	err := errors.Join(s.stdin.Close(), s.cmd.Wait())
	if s.killed {
		return nil
	}
	return err
}

// runServer implements the -serve flag. It runs the section's Serve function in
// the current process.
func runServer(section, contender string, args []string) error {
	s, err := sectionByName(section)
	if err != nil {
		return err
	}
	if s.Serve == nil {
		return fmt.Errorf("section %q has no server", section)
	}
	return s.Serve(contender, args)
}
