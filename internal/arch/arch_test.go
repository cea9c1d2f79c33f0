// Package arch_test checks that the packages of this module stand as CONTRIBUTING.md says, and
// draws them.
package arch_test

import (
	"os"
	"os/exec"
	"path"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const (
	module = "github.com/peercache/peercache"
	root   = "../.."
)

// A room is a package as CONTRIBUTING.md lists it.
type room struct {
	floor int
	name  string // its folder; ".": the top folder
	pure  bool
}

// A way is the packages that something goes through, in their order.
type way struct {
	what  string
	rooms []string
}

var (
	roomLine = regexp.MustCompile("(?m)^\\| (\\d+) \\| `([^`]+)` \\| (pure)? ?\\|")
	wayLine  = regexp.MustCompile("(?m)^- (\\w+):((?: `[^`]+`)+)$")
)

// readPlan returns the table of CONTRIBUTING.md, and the ways below it.
func readPlan(t *testing.T) (rooms []room, ways []way) {
	text, err := os.ReadFile(path.Join(root, "CONTRIBUTING.md"))
	require.NoError(t, err)
	for _, m := range roomLine.FindAllStringSubmatch(string(text), -1) {
		floor, err := strconv.Atoi(m[1])
		require.NoError(t, err)
		rooms = append(rooms, room{floor, m[2], m[3] != ""})
	}
	for _, m := range wayLine.FindAllStringSubmatch(string(text), -1) {
		ways = append(ways, way{m[1], strings.Fields(strings.ReplaceAll(m[2], "`", ""))})
	}
	require.NotEmpty(t, rooms)
	require.NotEmpty(t, ways)
	return rooms, ways
}

// find returns the room of a package.
func find(t *testing.T, rooms []room, pkg string) room {
	folder := strings.TrimPrefix(strings.TrimPrefix(pkg, module), "/")
	if folder == "" {
		folder = "."
	}
	for _, r := range rooms {
		if r.name == folder || r.name == "examples" && strings.HasPrefix(folder, "examples/") {
			return r
		}
	}
	require.Fail(t, "CONTRIBUTING.md does not list "+pkg)
	return room{}
}

// TestFloors keeps imports going strictly down, never sideways.
func TestFloors(t *testing.T) {
	rooms, _ := readPlan(t)
	list := exec.Command("go", "list", "-f", `{{.ImportPath}} {{join .Imports " "}}`, "./...")
	list.Dir = root
	out, err := list.Output()
	require.NoError(t, err)
	for line := range strings.Lines(string(out)) {
		words := strings.Fields(line)
		if words[0] == module+"/internal/arch" {
			continue
		}
		from := find(t, rooms, words[0])
		for _, imported := range words[1:] {
			if strings.HasPrefix(imported, module) {
				require.Less(t, find(t, rooms, imported).floor, from.floor, "%s imports %s", words[0], imported)
			}
			if strings.HasPrefix(imported, "github.com/hashicorp/memberlist") {
				require.Equal(t, "internal/gossip", from.name, "only one package knows memberlist")
			}
			if imported == module+"/internal/parts" {
				require.Equal(t, ".", from.name, "only tests look into a node")
			}
			if from.pure {
				require.NotContains(t, []string{"net", "net/http", "context", "sync", "os"}, imported, "%s is pure", words[0])
			}
		}
		if from.pure {
			requireNoTimeOfDay(t, from)
		}
	}
}

func requireNoTimeOfDay(t *testing.T, r room) {
	files, err := os.ReadDir(path.Join(root, r.name))
	require.NoError(t, err)
	for _, f := range files {
		if strings.HasSuffix(f.Name(), ".go") && !strings.HasSuffix(f.Name(), "_test.go") {
			text, err := os.ReadFile(path.Join(root, r.name, f.Name()))
			require.NoError(t, err)
			require.NotContains(t, string(text), "time.Now()", "%s/%s is pure", r.name, f.Name())
		}
	}
}

// TestProtocolNamesWhatThereIs: a reader of docs/PROTOCOL.md finds each name in the file that
// goes with it, and each file.
func TestProtocolNamesWhatThereIs(t *testing.T) {
	text, err := os.ReadFile(path.Join(root, "docs/PROTOCOL.md"))
	require.NoError(t, err)
	read := func(name string) string {
		file, err := os.ReadFile(path.Join(root, "internal", name))
		if err != nil {
			file, err = os.ReadFile(path.Join(root, name))
		}
		require.NoError(t, err)
		return string(file)
	}
	for _, m := range regexp.MustCompile("`([A-Za-z.]+)`, ([a-z_/]+\\.go)\\b").FindAllStringSubmatch(string(text), -1) {
		name := m[1][strings.LastIndex(m[1], ".")+1:]
		require.True(t, regexp.MustCompile(`\b`+name+`\b`).MatchString(read(m[2])), "%s is not there", m[0])
	}
	for _, m := range regexp.MustCompile("`([a-z_/]+\\.go)`").FindAllStringSubmatch(string(text), -1) {
		read(m[1])
	}
}
