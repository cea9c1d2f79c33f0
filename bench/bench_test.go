package main

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// TestMain lets the test binary act as the child process for -measure and
// -serve.
func TestMain(m *testing.M) {
	for _, a := range os.Args[1:] {
		if a == "-measure" || a == "-serve" {
			main()
			return
		}
	}
	os.Exit(m.Run())
}

// TestCommand runs every section in quick mode. The sections spend most of
// their time sleeping, so they run in parallel.
func TestCommand(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(
		filepath.Join(dir, "tiny.arc"),
		[]byte(strings.Repeat("1 500 0 0\n7 3 0 1\n", 20)),
		0o666,
	); err != nil {
		t.Fatal(err)
	}
	for _, s := range slices.Backward(sections()) { // start the slowest sections first
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			results := filepath.Join(dir, s.Name+".md")
			var out, diag bytes.Buffer
			err := command(
				t.Context(),
				[]string{"-only", s.Name, "-quick", "-time", "2ms", "-rounds", "1", "-traces", dir, "-write", results},
				&out,
				&diag,
			)
			if err != nil {
				t.Fatal(err, diag.String())
			}
			text, err := os.ReadFile(results)
			if err != nil {
				t.Fatal(err)
			}
			if !bytes.Contains(text, []byte("## "+s.Title+"\n")) {
				t.Errorf("results have no heading %q", s.Title)
			}
			if bytes.Contains(text, []byte("could not be measured")) {
				t.Error(diag.String())
			}
			t.Logf("%s", text)
		})
	}
}

func TestSectionsAreListed(t *testing.T) {
	var diag bytes.Buffer
	if err := command(
		t.Context(),
		[]string{"-h"},
		nil,
		&diag,
	); err != nil ||
		!strings.Contains(diag.String(), "snapshot, restart") {
		t.Fatal(err, diag.String())
	}
	if err := command(t.Context(), []string{"-only", "snapshots"}, nil, &diag); err == nil {
		t.Fatal("-only accepted an unknown section name")
	}
}

func TestReadARC(t *testing.T) {
	var got []uint64
	err := readARC(strings.NewReader("10 3 0 1\n\n7 1 0 2\n"), func(k uint64) { got = append(got, k) })
	if err != nil || len(got) != 4 || got[0] != 10 || got[2] != 12 || got[3] != 7 {
		t.Fatal(got, err)
	}
	for _, bad := range []string{"x 1 0 0", "1 x 0 0", "1"} {
		if readARC(strings.NewReader(bad), func(uint64) {}) == nil {
			t.Errorf("readARC accepted malformed line %q", bad)
		}
	}
}

func TestSummarize(t *testing.T) {
	s := summarize([]float64{5, 1, 3, 9})
	if s.median != 4 || s.lowest != 1 || s.highest != 9 {
		t.Fatal(s)
	}
}

func TestWriteSectionPreservesOtherSections(t *testing.T) {
	file := filepath.Join(t.TempDir(), "page.md")
	for _, section := range []string{"## A\n\nold\n\n### By hand\n\n", "## B\n\nb\n\n", "## A\n\nnew\n\n"} {
		if err := writeSection(file, section); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(file)
	if want := pageHead + "## A\n\nnew\n\n### By hand\n\n## B\n\nb\n"; err != nil || string(got) != want {
		t.Fatalf("got %q, %v; want %q", got, err, want)
	}
}
