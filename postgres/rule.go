package postgres

import (
	"context"
	"fmt"
	"regexp"

	"github.com/peercache/peercache"
)

// A Rule maps the rows of a table to the entries of a cache. Create it with [Keys] or
// [Tags]. [Follow] reports an invalid Rule.
type Rule struct {
	cache      cache
	tags       bool
	table      string
	validTable bool // whether table has the syntax of a name
	template   template
	problem    string // why the rule is invalid, or ""
}

// cache is the part of a peercache.Cache that does not depend on the value type.
type cache interface {
	Name() string
	Node() *peercache.Node
	Delete(ctx context.Context, keys ...string) error
	DeleteTag(ctx context.Context, tags ...string) error
	Clear(ctx context.Context) error
}

const identifier = `("([^"\x00]|"")+"|[A-Za-z_[:^ascii:]][\w$[:^ascii:]]*)`

var tableName = regexp.MustCompile(`^(` + identifier + `\.)?` + identifier + `$`)

// Keys returns a rule that deletes a key of c whenever a row of table is inserted, updated
// or deleted. table is written as in SQL, such as orders or shop."Orders", and includes
// its partitions.
//
// The key is template, with each {column} replaced by the value that the column has before
// the change, and again with the value after the change. Column names are case-sensitive.
// Write {{ and }} for literal braces. A row with NULL in one of the columns has no key.
//
// Values are formatted as the server prints them, such as 7, 2026-01-31 or a lower-case
// UUID. If the loader also accepts other spellings, such as 007, use [Tags] with a tag
// from the loaded row. The columns must be part of the table's replica identity, and be of
// an integer or enum type, text, varchar, uuid or date. A nondeterministic collation, such
// as a case-insensitive collation, is refused.
func Keys[V any](c *peercache.Cache[V], table, template string) Rule {
	if c == nil {
		return Rule{}
	}
	r := Rule{cache: c, table: table, validTable: tableName.MatchString(table)}
	if !r.validTable {
		r.problem = "the table must be written as name or schema.name"
	}
	var ok bool
	if r.template, ok = parseTemplate(template); !ok {
		r.problem = "the template has an unmatched brace or an empty column name"
	}
	return r
}

// Tags is like [Keys], but calls [peercache.Cache.DeleteTag] with the expanded template. It
// also allows citext and nondeterministic collations. c must not be Linearizable. TagsFor
// does not tag a cached ErrNotFound, so a cache with NegativeTTL also needs a Keys rule.
func Tags[V any](c *peercache.Cache[V], table, template string) Rule {
	r := Keys(c, table, template)
	r.tags = true
	if c != nil && c.Options().Consistency == peercache.Linearizable {
		r.problem = "a Linearizable cache does not support tags"
	}
	return r
}

// id identifies the rule across processes, and in messages.
func (r *Rule) id() string {
	kind := "Keys"
	if r.tags {
		kind = "Tags"
	}
	return fmt.Sprintf("%s(%q, %q, %q)", kind, r.cache.Name(), r.table, r.template.text)
}

// limits returns the length of the longest key or tag that can exist, and the number of
// them in one transaction above which a Clear is cheaper.
func (r *Rule) limits() (length, count int) {
	if r.tags {
		return 255, 10_000
	}
	return 64 << 10, 100_000
}

// A template is a parsed template of a Rule.
type template struct {
	text     string
	columns  []string
	literals []string // text before each column, and after the last column
}

var templateToken = regexp.MustCompile(`\{\{|\}\}|\{[^{}]+\}|[^{}]+|[{}]`)

func parseTemplate(text string) (t template, ok bool) {
	t = template{text: text, literals: []string{""}}
	for _, token := range templateToken.FindAllString(text, -1) {
		literal := &t.literals[len(t.columns)]
		switch {
		case token == "{" || token == "}":
			return t, false
		case token == "{{" || token == "}}":
			*literal += token[:1]
		case token[0] == '{':
			t.columns = append(t.columns, token[1:len(token)-1])
			t.literals = append(t.literals, "")
		default:
			*literal += token
		}
	}
	return t, true
}
