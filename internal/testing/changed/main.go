// Changed prints the checks that a change needs, for ".ci/run changed". It must run in
// the root of the repository.
//
//	changed BASE
//
// The change consists of the files of the working tree that differ from the last commit
// that BASE and HEAD have in common. Each line of the output names one check:
//
//	package ./DIR       the tests of a package of the root module
//	module ./DIR        the tests of a nested module
//	mutation FILE:LINE  a mutation
//	stage NAME          a slow stage
package main

import (
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"

	"github.com/peercache/peercache/internal/testing/mutate"
)

func main() {
	log.SetFlags(0)
	log.SetPrefix("changed: ")
	if len(os.Args) != 2 {
		log.Fatal("usage: changed BASE")
	}
	c, err := changeSince(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	checks, err := c.checks(os.DirFS("."))
	if err != nil {
		log.Fatal(err)
	}
	for _, check := range checks {
		fmt.Println(check)
	}
}

// changeSince compares the working tree with base. Untracked files count as changed,
// and a renamed file counts under both of its names.
func changeSince(base string) (change, error) {
	ancestor, err := git("merge-base", "--end-of-options", base, "HEAD")
	if err != nil {
		return change{}, fmt.Errorf("BASE must be the commit on which the change builds: %w", err)
	}
	ancestor = strings.TrimSpace(ancestor)
	tracked, diffErr := git("diff", "--name-only", "--no-renames", "-z", ancestor, "--")
	untracked, listErr := git("ls-files", "--others", "--exclude-standard", "-z")
	old, oldErr := mutationsAt(ancestor)
	files := strings.FieldsFunc(tracked+untracked, func(r rune) bool { return r == 0 })
	return change{files, old}, errors.Join(diffErr, listErr, oldErr)
}

// mutationsAt returns the mutations of a commit.
func mutationsAt(commit string) (all []*mutate.Mutation, err error) {
	files, err := git("ls-tree", "-r", "--name-only", "-z", commit)
	if err != nil {
		return nil, err
	}
	for file := range strings.SplitSeq(files, "\x00") {
		if !mutate.IsDataFile(file) {
			continue
		}
		text, err := git("cat-file", "blob", commit+":"+file)
		if err != nil {
			return nil, err
		}
		// If the change repairs a malformed file, all mutations of that file count as new.
		mutations, _ := mutate.Parse(file, text)
		all = append(all, mutations...)
	}
	return all, nil
}

// git runs git and returns its standard output.
func git(args ...string) (string, error) {
	cmd := exec.Command("git", args...)
	cmd.Stderr = os.Stderr
	output, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("git %s: %w", args[0], err)
	}
	return string(output), nil
}
