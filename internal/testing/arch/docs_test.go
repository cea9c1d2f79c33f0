package arch_test

import (
	"bufio"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// TestExportedNamesAreDocumented checks that every exported declaration and
// field in the public packages has a comment.
func TestExportedNamesAreDocumented(t *testing.T) {
	fset := token.NewFileSet()
	documented := func(at token.Pos, name string, docs ...*ast.CommentGroup) {
		for _, d := range docs {
			if d.Text() != "" {
				return
			}
		}
		assert.Fail(t, "exported name has no doc comment", "%s: %s", fset.Position(at), name)
	}
	require.NoError(t, filepath.WalkDir(root, func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		private := d.Name() == "internal" || d.Name() == "examples" || d.Name() == "test" || d.Name() == "cmd"
		hidden := strings.HasPrefix(d.Name(), ".") && d.Name() != ".."
		if d.IsDir() && (private || hidden) {
			return filepath.SkipDir
		}
		if !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") || strings.HasSuffix(name, ".pb.go") {
			return nil
		}
		file, err := parser.ParseFile(fset, name, nil, parser.ParseComments)
		require.NoError(t, err)
		if file.Name.Name == "main" {
			return nil
		}
		for _, decl := range file.Decls {
			switch d := decl.(type) {
			case *ast.FuncDecl:
				if d.Name.IsExported() && (d.Recv == nil || exportedReceiver(d.Recv)) {
					documented(d.Pos(), d.Name.Name, d.Doc)
				}
			case *ast.GenDecl:
				for _, spec := range d.Specs {
					switch s := spec.(type) {
					case *ast.TypeSpec:
						if s.Name.IsExported() {
							documented(s.Pos(), s.Name.Name, d.Doc, s.Doc, s.Comment)
							eachField(s, func(f *ast.Field) {
								documented(f.Pos(), s.Name.Name+"."+f.Names[0].Name, f.Doc, f.Comment)
							})
						}
					case *ast.ValueSpec:
						if s.Names[0].IsExported() {
							documented(s.Pos(), s.Names[0].Name, d.Doc, s.Doc, s.Comment)
						}
					}
				}
			}
		}
		return nil
	}))
}

// TestDesignTestsExist checks that every test named in docs/design exists.
func TestDesignTestsExist(t *testing.T) {
	var tests strings.Builder
	for _, dir := range []string{".", "test/*", "internal/*/*"} {
		names, err := filepath.Glob(filepath.Join(root, dir, "*_test.go"))
		require.NoError(t, err)
		for _, name := range names {
			text, err := os.ReadFile(name)
			require.NoError(t, err)
			tests.Write(text)
		}
	}
	for _, chapter := range designChapters(t) {
		page, err := os.ReadFile(chapter)
		require.NoError(t, err)
		for _, name := range regexp.MustCompile(`\bTest[A-Z]\w+`).FindAllString(string(page), -1) {
			assert.True(t, strings.Contains(tests.String(), "func "+name+"("), name)
		}
	}
}

var (
	fencedCode   = regexp.MustCompile("(?s)```.*?```")
	relativeLink = regexp.MustCompile(`\]\(([\w./-]*)(?:#([\w-]+))?\)`)
	inlineCode   = regexp.MustCompile("`[^`]*`")
	heading      = regexp.MustCompile(`(?m)^#+ (.*)`)
	notInAnchor  = regexp.MustCompile(`[^\w -]`)
)

// TestLinksExist checks that the file and the heading of every relative link in the
// Markdown files exist.
func TestLinksExist(t *testing.T) {
	prose := func(name string) string {
		text, err := os.ReadFile(name)
		require.NoError(t, err)
		return fencedCode.ReplaceAllString(string(text), "")
	}
	anchorsOf := func(name string) (anchors []string) {
		for _, m := range heading.FindAllStringSubmatch(prose(name), -1) {
			words := notInAnchor.ReplaceAllString(strings.ToLower(m[1]), "")
			anchors = append(anchors, strings.ReplaceAll(words, " ", "-"))
		}
		return anchors
	}
	for _, name := range filesWithExtension(t, ".md") {
		for _, link := range relativeLink.FindAllStringSubmatch(inlineCode.ReplaceAllString(prose(name), ""), -1) {
			target := name
			if link[1] != "" {
				target = filepath.Join(filepath.Dir(name), link[1])
			}
			_, err := os.Stat(target)
			if assert.NoError(t, err, name) && link[2] != "" {
				assert.True(t, slices.Contains(anchorsOf(target), link[2]), "%s: no heading for %s", name, link[0])
			}
		}
	}
}

// eachField calls f for each exported field of s, if s is a struct type.
func eachField(s *ast.TypeSpec, f func(*ast.Field)) {
	if fields, ok := s.Type.(*ast.StructType); ok {
		for _, field := range fields.Fields.List {
			if len(field.Names) > 0 && field.Names[0].IsExported() {
				f(field)
			}
		}
	}
}

func exportedReceiver(recv *ast.FieldList) bool {
	typ := recv.List[0].Type
	if p, ok := typ.(*ast.StarExpr); ok {
		typ = p.X
	}
	if g, ok := typ.(*ast.IndexExpr); ok {
		typ = g.X
	}
	name, ok := typ.(*ast.Ident)
	return ok && name.IsExported()
}

// TestReadmeProgramRunsTwice runs the first Go code block of the README with the
// README's commands, on free ports.
func TestReadmeProgramRunsTwice(t *testing.T) {
	long.Medium(t)
	readme, err := os.ReadFile(filepath.Join(root, "README.md"))
	require.NoError(t, err)
	source := filepath.Join(t.TempDir(), "main.go")
	program := filepath.Join(t.TempDir(), "program.exe")
	require.NoError(t, os.WriteFile(source, goBlock.FindSubmatch(readme)[1], 0o600))
	out, err := exec.Command("go", "build", "-o", program, source).CombinedOutput()
	require.NoError(t, err, "%s", out)

	commands := regexp.MustCompile(`(?m)^(PEERCACHE_.*) go run \.$`).FindAllStringSubmatch(string(readme), -1)
	require.Len(t, commands, 2)
	addrs := strings.NewReplacer("127.0.0.1:7601", loopback.Addr(t), "127.0.0.1:7602", loopback.Addr(t))
	for i, want := range [][]string{{"querying the database", "Ada"}, {"Ada"}} {
		cmd := exec.CommandContext(t.Context(), program)
		cmd.Env = append(os.Environ(), strings.Fields(addrs.Replace(commands[i][1]))...)
		stdout, err := cmd.StdoutPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		t.Cleanup(func() { _ = cmd.Wait() }) // The end of the test's context kills the process.
		lines := bufio.NewScanner(stdout)
		for _, line := range want {
			require.True(t, lines.Scan(), "process %d has exited", i+1)
			require.Equal(t, line, lines.Text())
		}
	}
}

var (
	goBlock    = regexp.MustCompile("(?s)```go\n(.*?)```")
	ormRecipes = regexp.MustCompile("(?s)\n## ORM recipes\n.*?\n## ")
)

// TestRecipesMatchExamples checks that the code of each recipe is the code that
// a nested module tests, apart from its indentation.
func TestRecipesMatchExamples(t *testing.T) {
	unindent := func(code []byte) string { return strings.ReplaceAll(string(code), "\t", "") }
	for _, recipes := range []struct {
		guide string
		files []string
	}{
		{"DATABASES.md", []string{"examples/gorm/users.go", "test/databases/guide_test.go"}},
		{"POSTGRESQL.md", []string{"test/databases/guide_test.go"}},
		{"RECIPES.md", []string{"examples/recipes/*.go"}},
	} {
		t.Run(recipes.guide, func(t *testing.T) {
			var names []string
			for _, pattern := range recipes.files {
				matches, err := filepath.Glob(filepath.Join(root, pattern))
				require.NoError(t, err)
				names = append(names, matches...)
			}
			var tested string
			for _, name := range names {
				code, err := os.ReadFile(name)
				require.NoError(t, err)
				tested += unindent(code)
			}
			guide, err := os.ReadFile(filepath.Join(root, "docs", recipes.guide))
			require.NoError(t, err)
			blocks := goBlock.FindAllSubmatch(guide, -1)
			require.NotEmpty(t, blocks)
			for _, block := range blocks {
				found := strings.Contains(tested, unindent(block[1]))
				assert.True(t, found, "not in %s:\n%s", recipes.files, block[1])
			}
		})
	}
}

// TestGuideCodeCompiles vets the Go code blocks of the guides that consist of
// complete declarations. The blocks of each guide form one file, except that
// POSTGRESQL.md continues the code of DATABASES.md.
func TestGuideCodeCompiles(t *testing.T) {
	long.Medium(t)
	imports := []string{
		"context", "database/sql", "errors", "fmt", "log/slog", "net/http", "os", "slices", "strconv",
		"strings", "time",
		"github.com/peercache/peercache", "github.com/peercache/peercache/raw",
		"github.com/peercache/peercache/postgres",
	}
	for _, guides := range [][]string{{"DATABASES.md", "POSTGRESQL.md"}, {"CODECS.md"}, {"DEPLOYING.md"}} {
		t.Run(guides[0], func(t *testing.T) {
			var code string
			for _, guide := range guides {
				text, err := os.ReadFile(filepath.Join(root, "docs", guide))
				require.NoError(t, err)
				blocks := goBlock.FindAllSubmatch(ormRecipes.ReplaceAll(text, nil), -1)
				require.NotEmpty(t, blocks, guide)
				for _, block := range blocks {
					code += string(block[1])
				}
			}
			header := "package guide\n"
			for _, name := range imports {
				if regexp.MustCompile(`\b` + filepath.Base(name) + `\.[A-Z]`).MatchString(code) {
					header += `import "` + name + "\"\n"
				}
			}
			file := filepath.Join(t.TempDir(), "guide.go")
			require.NoError(t, os.WriteFile(file, []byte(header+code), 0o600))
			vet := exec.Command("go", "vet", file)
			vet.Dir = filepath.Join(root, "postgres") // This module can import all of the packages.
			out, err := vet.CombinedOutput()
			require.NoError(t, err, "%s", out)
		})
	}
}
