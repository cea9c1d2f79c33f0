package arch_test

import (
	"go/ast"
	"go/build"
	"go/doc"
	"go/doc/comment"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// TestDocLinks checks the doc links of all modules with go/doc, which pkg.go.dev
// also uses. A link must resolve, and its target must exist. Targets in
// third-party modules are not checked, because that could need a download.
func TestDocLinks(t *testing.T) {
	links := newLinkChecker(t)
	dirs := make(map[string]bool)
	for _, name := range filesWithExtension(t, ".go") {
		dirs[filepath.Dir(name)] = true
	}
	for dir := range dirs {
		pkg := links.load(dir)
		for _, text := range publishedComments(pkg) {
			for _, link := range links.broken(pkg, text) {
				t.Errorf("%s: broken doc link %s in %.50q", dir, link, text)
			}
		}
		// Some tools, such as go list, print a synopsis without resolving its links.
		assert.NotContains(t, new(doc.Package).Synopsis(pkg.Doc), "[", "synopsis of %s", dir)
	}
}

func TestDocLinkRules(t *testing.T) {
	links := newLinkChecker(t)
	pkg := links.load(root)
	for _, text := range []string{
		"[Cache.Get]", "[*Node]", "[Config].Join", "[report.Cluster]", "[io.EOF]", "[" + module + "/lock]",
		"Cache[V]", "[]byte", "[0, 1]", "Code:\n\n\t[Missing]",
	} {
		assert.Empty(t, links.broken(pkg, text), text)
	}
	for _, text := range []string{
		"[Missing]", "[Cache.Missing]", "[Config].Missing", "[report.Missing]", "[io.Missing]",
		"[lock.Locker]", // The root package does not import package lock.
		"[" + module + "/missing]", "[unexported]", "[Node]s", "List:\n  - [Missing]",
	} {
		assert.Len(t, links.broken(pkg, text), 1, text)
	}
}

type linkChecker struct {
	t        *testing.T
	goroot   string
	packages map[string]*doc.Package // by directory
}

func newLinkChecker(t *testing.T) linkChecker {
	// A test binary that was built with -trimpath does not know its GOROOT.
	goroot, err := exec.Command("go", "env", "GOROOT").Output()
	require.NoError(t, err)
	return linkChecker{t, strings.TrimSpace(string(goroot)), make(map[string]*doc.Package)}
}

// load returns the documentation of the package in dir, for linux/amd64. Its
// name is empty if there is no such package.
func (c linkChecker) load(dir string) *doc.Package {
	if pkg, ok := c.packages[dir]; ok {
		return pkg
	}
	platform := build.Default
	platform.GOOS = "linux"
	platform.GOARCH = "amd64"
	fset := token.NewFileSet()
	var files []*ast.File
	entries, _ := os.ReadDir(dir)
	for _, entry := range entries {
		name := entry.Name()
		if !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
			continue
		}
		matches, err := platform.MatchFile(dir, name)
		require.NoError(c.t, err)
		if matches {
			file, err := parser.ParseFile(fset, filepath.Join(dir, name), nil, parser.ParseComments)
			require.NoError(c.t, err)
			files = append(files, file)
		}
	}
	pkg, err := doc.NewFromFiles(fset, files, dir)
	require.NoError(c.t, err)
	c.packages[dir] = pkg
	return pkg
}

var (
	unresolvedLink = regexp.MustCompile(`(?:^|[^\w\]])(\[\*?[A-Za-z][\w./-]*\])`)
	fieldAfterLink = regexp.MustCompile(`^\.([A-Z]\w*)`)
)

// broken returns the links in a comment of pkg that are shown as brackets or
// that lead nowhere.
func (c linkChecker) broken(pkg *doc.Package, text string) (links []string) {
	spans := prose(pkg.Parser().Parse(text).Content)
	for i, span := range spans {
		switch span := span.(type) {
		case comment.Plain:
			for _, m := range unresolvedLink.FindAllStringSubmatch(string(span), -1) {
				links = append(links, m[1])
			}
		case *comment.DocLink:
			if span.Recv == "" && i+1 < len(spans) {
				next, _ := spans[i+1].(comment.Plain)
				if m := fieldAfterLink.FindStringSubmatch(string(next)); m != nil {
					span.Recv = span.Name
					span.Name = m[1]
				}
			}
			if !c.exists(pkg, span) {
				links = append(links, span.DefaultURL(""))
			}
		}
	}
	return links
}

// exists reports whether the target of a link in pkg exists.
func (c linkChecker) exists(pkg *doc.Package, link *comment.DocLink) bool {
	switch dir, isOurs := strings.CutPrefix(link.ImportPath, module); {
	case isOurs:
		pkg = c.load(filepath.Join(root, dir))
	case strings.Contains(link.ImportPath, "."):
		return true // a third-party module
	case link.ImportPath != "":
		pkg = c.load(filepath.Join(c.goroot, "src", link.ImportPath))
	}
	return pkg.Name != "" && (link.Name == "" || pkg.Parser().LookupSym(link.Recv, link.Name))
}

// prose returns the text of blocks, without code.
func prose(blocks []comment.Block) (spans []comment.Text) {
	for _, block := range blocks {
		switch block := block.(type) {
		case *comment.Heading:
			spans = append(spans, block.Text...)
		case *comment.Paragraph:
			spans = append(spans, block.Text...)
		case *comment.List:
			for _, item := range block.Items {
				spans = append(spans, prose(item.Content)...)
			}
		}
	}
	return spans
}

// publishedComments returns the comments on the page of pkg. They include the
// comments inside declarations, as on fields. pkg.go.dev shows such comments as
// source code, but editors follow their links.
func publishedComments(pkg *doc.Package) []string {
	texts := []string{pkg.Doc}
	add := func(text string, decl ast.Node) {
		texts = append(texts, text)
		for n := range ast.Preorder(decl) {
			if group, ok := n.(*ast.CommentGroup); ok {
				texts = append(texts, group.Text())
			}
		}
	}
	values := slices.Concat(pkg.Consts, pkg.Vars)
	funcs := pkg.Funcs
	for _, typ := range pkg.Types {
		add(typ.Doc, typ.Decl)
		values = slices.Concat(values, typ.Consts, typ.Vars)
		funcs = slices.Concat(funcs, typ.Funcs, typ.Methods)
	}
	for _, value := range values {
		add(value.Doc, value.Decl)
	}
	for _, f := range funcs {
		add(f.Doc, f.Decl)
	}
	return texts
}
