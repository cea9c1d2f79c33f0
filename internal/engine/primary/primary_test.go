package primary

import (
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The names of the constants, in the order of their values.
var (
	kinds = strings.Fields("Unconditional Applied Conditional Increment Summed Repeated Stored")
	steps = strings.Fields(`TakeTurn Check Apply Evaluate Prepare Commit Replicate Collect EndTurn Invalidate
		Finish Done AwaitEarlier AwaitTurn AwaitSum CatchUp RecoverKey CopyKey BackOff
		AwaitRejoin Reassign`)
	results = strings.Fields("OK Failed MustWait ViewChanged Rejected Overtaken KeyMissing StaleBase")
)

// TestScripts runs the scripts in testdata/scripts.txt, which also describes their format.
func TestScripts(t *testing.T) {
	text, err := os.ReadFile("testdata/scripts.txt")
	require.NoError(t, err)
	for _, script := range strings.Split(string(text), "\n=== ")[1:] {
		lines := strings.Split(strings.TrimSpace(script), "\n")
		t.Run(lines[0], func(t *testing.T) {
			m := Start(Kind(valueOf(t, kinds, lines[1])))
			for _, line := range lines[2:] {
				for _, command := range expand(t, line) {
					run(t, &m, command)
				}
			}
			require.Equal(t, "Done", steps[m.Step()])
		})
	}
}

// expand returns the commands in a line of a script.
func expand(t *testing.T, line string) []string {
	line, repeats := strings.CutPrefix(line, "repeat ")
	if !repeats {
		return []string{line}
	}
	count, sequence, _ := strings.Cut(line, ": ")
	n, err := strconv.Atoi(count)
	require.NoError(t, err)
	return slices.Repeat(strings.Split(sequence, ", "), n)
}

// run checks that m is at the step of a command, and reports the command's result to m.
func run(t *testing.T, m *Machine, command string) {
	step, result, hasResult := strings.Cut(command, " ")
	if !hasResult {
		result = "OK"
	}
	step, blocks := strings.CutPrefix(step, "*")
	require.Equal(t, step, steps[m.Step()])
	require.Equal(t, blocks, m.Step().Blocks(), "whether %s blocks", step)
	m.Advance(Result(valueOf(t, results, result)))
}

func valueOf(t *testing.T, names []string, name string) int {
	require.Contains(t, names, name)
	return slices.Index(names, name)
}
