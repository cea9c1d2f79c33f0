package mutate

import (
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

const exampleData = `# A comment.
rule the sum is checked
test test/sums TestSum/large -test.count=3
file sum.go
- if sum > limit {
-     return errLimit
- }
file ../b/limit.go
-100
+200

rule the limit is positive
test test/sums TestLimit
file ../b/limit.go
- = 100
+ = -1
`

func exampleModule(t *testing.T) (fstest.MapFS, []*Mutation) {
	module := fstest.MapFS{
		"a/" + dataFile:           {Data: []byte(exampleData)},
		"a/sum.go":                {Data: []byte("{\n\tif sum > limit {\n\t\treturn errLimit\n\t}\n}\n")},
		"b/limit.go":              {Data: []byte("const limit = 100\n")},
		"test/sums/sum_test.go":   {Data: []byte("\nfunc TestSum(")},
		"test/sums/limit_test.go": {Data: []byte("\nfunc TestLimit(")},
	}
	all, err := Load(module)
	require.NoError(t, err)
	require.Len(t, all, 2)
	return module, all
}

func TestApply(t *testing.T) {
	module, all := exampleModule(t)
	require.Equal(t, Test{"test/sums", "TestSum/large", []string{"-test.count=3"}}, all[0].Test)
	files, err := all[0].Apply(module)
	require.NoError(t, err)
	want := map[string][]byte{"a/sum.go": []byte("{\n\t\n}\n"), "b/limit.go": []byte("const limit = 200\n")}
	require.Equal(t, want, files)

	for text, want := range map[string]string{"= 100, = 100": "2 times", "= 99": "0 times"} {
		module["b/limit.go"].Data = []byte(text)
		_, err = all[1].Apply(module)
		require.ErrorContains(t, err, "a/testdata/mutations.txt:12: b/limit.go has this text "+want)
	}
}

func TestSelect(t *testing.T) {
	module, all := exampleModule(t)
	for selector, want := range map[string][]*Mutation{
		".":                       all,
		"./b/":                    all,
		"a/" + dataFile:           all,
		"a/" + dataFile + ":12":   all[1:],
		"a/" + dataFile + ":1":    nil,
		"a/sum.go":                all[:1],
		"a/sum":                   nil,
		"test/sums/limit_test.go": all[1:],
	} {
		got, err := Select(module, all, selector)
		require.NoError(t, err)
		require.Equal(t, want, got, selector)
	}

	delete(module, "test/sums/limit_test.go")
	_, err := Select(module, all, "a/sum.go")
	require.EqualError(t, err, "a/testdata/mutations.txt:12: no test in test/sums matches TestLimit")
}

func TestParseErrors(t *testing.T) {
	const whole = "rule r\ntest . T\nfile f.go\n- a\n"
	for text, want := range map[string]string{
		"test . T":                    `f:1: got "test", want a "rule" line`,
		"rule r\n\nfile f.go":         `f:3: got "file", want a "test" line`,
		"rule r\ntest TestX":          "f:2: want a directory and a pattern",
		"rule r\ntest . T\nfile f.go": `f:3: the file ends before a "-" line`,
		whole + "+ b\n- c":            `f:6: got "-", want a "+" line`,
		whole + whole:                 "f:5: the file already has this rule",
	} {
		_, err := Parse("f", text)
		require.EqualError(t, err, want)
	}
}

func TestParseWindowsLineEndings(t *testing.T) {
	_, want := exampleModule(t)
	got, err := Parse(want[0].File, strings.ReplaceAll(exampleData, "\n", " \r\n"))
	require.NoError(t, err)
	require.Equal(t, want, got)
}
