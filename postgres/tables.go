package postgres

import (
	"fmt"
	"slices"
	"strings"
)

// A tableCheck finds the problems of the followed tables and of their publication.
//
// The server rejects every UPDATE and DELETE of a published table whose replica identity
// is missing or is not published in full. No suggested statement may cause that state, not
// even until the next statement runs, so the fixes have three phases: widen the
// publication's columns, set the identities, and publish the tables.
type tableCheck struct {
	*SetupError
	catalog *catalog
	name    string // of the publication, quoted
}

// checkTables checks some of the rules of a catalog. tables has an element for each rule.
func checkTables(name string, c *catalog, rules []Rule, tables []table) *SetupError {
	k := tableCheck{new(SetupError), c, quote(name)}
	needed := make(map[uint32][]column) // template columns of all rules, by relation
	for i, t := range tables {
		if len(t) == 0 {
			if rules[i].validTable {
				k.add("table %s does not exist", rules[i].table)
			}
			continue
		}
		k.checkRestrictions(t)
		for _, name := range rules[i].template.columns {
			if checkColumn(k.SetupError, &t[0], name, rules[i].tags) {
				for _, r := range t {
					needed[r.OID] = appendNew(needed[r.OID], r.column(name))
				}
			}
		}
	}
	publishable := slices.DeleteFunc(slices.Clone(tables), func(t table) bool { return !k.checkRelations(t, needed) })
	k.checkListed(publishable)
	if p := c.Publication; p != nil {
		k.checkOptions(p, !p.HasOtherTables && len(publishable) == len(tables))
	}
	return k.SetupError
}

func (k tableCheck) checkRestrictions(t table) {
	for _, r := range t {
		for _, l := range r.Listings {
			if l.Own && (l.RowFilter || l.ColumnList) {
				k.add("publication %s has a row filter or a column list for %s", k.name, l.Table)
				k.fix("ALTER PUBLICATION %s DROP TABLE ONLY %s", k.name, l.Table)
				k.fix("ALTER PUBLICATION %s ADD TABLE ONLY %s", k.name, l.Table)
			}
		}
	}
}

// column returns the column with the given name, or the zero column.
func (r *relation) column(name string) column {
	if i := slices.IndexFunc(r.Columns, func(c column) bool { return c.Name == name }); i >= 0 {
		return r.Columns[i]
	}
	return column{}
}

// checkColumn reports whether a template may use the column. Other types print in ways that
// an application is unlikely to use as a key, such as 1.50, t or padded text.
func checkColumn(problems *SetupError, r *relation, name string, tags bool) bool {
	allowed := []string{"int2out", "int4out", "int8out", "textout", "varcharout", "uuid_out", "enum_out", "date_out"}
	switch c := r.column(name); {
	case c.Name == "":
		problems.add("table %s has no column %q", r.sqlName(), name)
	case c.Generated != "":
		problems.add("column %q of %s is generated, and is not replicated", name, r.sqlName())
	case c.Inexact && !tags:
		problems.add("column %q of %s has a nondeterministic collation, so a key can have several spellings; "+
			"use Tags with a tag from the loaded row", name, r.sqlName())
	case slices.Contains(allowed, c.Output), tags && strings.HasSuffix(c.Output, "citextout"):
		return true
	default:
		problems.add("column %q of %s has type %s; a template allows integers, text, varchar, uuid, enums and date, "+
			"and citext for tags", name, r.sqlName(), c.Type)
	}
	return false
}

// checkRelations reports whether t can be published once the fixes have been applied.
func (k tableCheck) checkRelations(t table, needed map[uint32][]column) bool {
	ok := len(t) > 0
	for _, r := range t {
		switch r.Kind {
		case "p": // A partitioned table has no rows of its own.
		case "r":
			ok = k.checkIdentity(&r, needed[r.OID]) && ok
			if !r.Logged {
				k.add("table %s is unlogged", r.sqlName())
				if ok { // SET LOGGED can publish the table.
					k.fix("ALTER TABLE %s SET LOGGED", r.sqlName())
				}
			}
		default:
			k.add("%s is a view or another kind of relation that cannot be followed", r.sqlName())
			ok = false
		}
	}
	return ok
}

// checkIdentity checks that the replica identity of r includes the needed columns, because
// the stream has the old values of no other columns. It returns false if it knows no safe fix.
func (k tableCheck) checkIdentity(r *relation, needed []column) bool {
	inKey := func(c column) bool { return slices.Contains(r.Key, c.Number) }
	key := slices.DeleteFunc(slices.Clone(r.Columns), func(c column) bool { return !inKey(c) })
	outside := slices.DeleteFunc(slices.Clone(needed), inKey)
	identity := key
	if r.Identity == "f" {
		identity = r.Columns
	}
	switch {
	case r.Identity != "f" && (r.Identity == "n" || r.LostIndex || len(key) == 0):
		k.add("table %s has no replica identity, such as a primary key that is not deferrable", r.sqlName())
	case r.Identity != "f" && len(outside) > 0:
		k.add("the replica identity of %s lacks %s", r.sqlName(), columnList(outside))
	case k.has(identity, virtualColumn) || (k.has(identity, storedColumn) && !k.publishesStored()):
		k.add("table %s has generated columns in its replica identity, so publishing it makes updates fail",
			r.sqlName())
		if k.allowGenerated(r, identity) {
			return true
		}
	default:
		return true
	}
	if other := r.otherPublication(func(l listing) bool { return l.ColumnList }); other != "" {
		k.add("publication %s has a column list for %s, so a wider identity makes updates fail", other, r.sqlName())
		return false
	}
	canUseKey := len(key) > 0 &&
		(r.Identity != "f" || r.otherPublication(func(l listing) bool { return l.RowFilter }) == "")
	nullable := slices.DeleteFunc(slices.Clone(outside), func(c column) bool { return c.NotNull })
	switch {
	case canUseKey && len(outside) == 0 && k.allowGenerated(r, key):
		k.fix("ALTER TABLE %s REPLICA IDENTITY DEFAULT", r.sqlName())
	case k.allowGenerated(r, r.Columns):
		k.fix("ALTER TABLE %s REPLICA IDENTITY FULL", r.sqlName())
	case !canUseKey || !k.allowGenerated(r, key):
		return false
	case len(nullable) > 0:
		k.add("table %s has generated columns and needs an index as its identity; first make %s NOT NULL",
			r.sqlName(), columnList(nullable))
		return false
	default:
		k.add("warning: the generated columns of %s require a unique index as its identity; concurrent "+
			"INSERT ... ON CONFLICT can then fail, and every UPDATE fails if a migration drops the index", r.sqlName())
		columns := columnList(append(key, outside...))
		index := quote(fmt.Sprintf("%.40s_identity_%.6s", r.Name, hash(r.Name+columns)))
		k.fix("CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS %s ON %s (%s)", index, r.sqlName(), columns)
		k.fix("REINDEX INDEX CONCURRENTLY %s.%s", r.Schema, index) // An interrupted attempt leaves an invalid index.
		k.fix("ALTER TABLE %s REPLICA IDENTITY USING INDEX %s", r.sqlName(), index)
	}
	return true
}

// generatedVersion is the first version that rejects updates if the replica identity has a
// generated column that is not published.
const generatedVersion = 18

// has reports whether an identity has a generated column of the given kind that the server
// requires to be published.
func (k tableCheck) has(identity []column, kind string) bool {
	return k.catalog.Version >= generatedVersion &&
		slices.ContainsFunc(identity, func(c column) bool { return c.Generated == kind })
}

func (k tableCheck) publishesStored() bool {
	p := k.catalog.Publication
	return p == nil || p.PubGenCols == storedColumn // checkListed creates it with that option.
}

// allowGenerated reports whether the generated columns of an identity can be published, and
// adds the statement that publishes them.
func (k tableCheck) allowGenerated(r *relation, identity []column) bool {
	stored := k.has(identity, storedColumn)
	if k.has(identity, virtualColumn) || (stored && r.otherPublication(func(l listing) bool {
		return !l.Stored
	}) != "") {
		return false
	}
	if stored && !k.publishesStored() {
		k.fix("ALTER PUBLICATION %s SET (publish_generated_columns = stored)", k.name)
	}
	return true
}

// otherPublication returns the quoted name of another program's publication that has the
// updates of r and matches, or "".
func (r *relation) otherPublication(matches func(listing) bool) string {
	for _, l := range r.Listings {
		if !l.Own && l.Updates && matches(l) {
			return quote(l.Publication)
		}
	}
	return ""
}

func columnList(columns []column) string {
	var names []string
	for _, c := range columns {
		names = append(names, quote(c.Name))
	}
	return strings.Join(names, ", ")
}

// checkListed checks that the publication exists and includes the tables.
func (k tableCheck) checkListed(tables []table) {
	var unlisted []string
	for _, t := range tables {
		// Listing the root covers future partitions, but they accept updates only if they
		// inherit a primary key.
		byRoot := t[0].Kind == "p" && t[0].Identity != "i" && len(t[0].Key) > 0
		for _, r := range t {
			switch {
			case slices.ContainsFunc(r.Listings, func(l listing) bool { return l.Own }):
			case byRoot && (r.Kind != "p" || len(t) == 1):
				unlisted = appendNew(unlisted, t[0].sqlName())
			case r.Kind != "p":
				unlisted = appendNew(unlisted, "ONLY "+r.sqlName())
			}
		}
	}
	switch list := strings.Join(unlisted, ", "); {
	case k.catalog.Publication == nil:
		k.add("publication %s does not exist", k.name)
		var clauses string
		if list != "" {
			clauses = " FOR TABLE " + list
		}
		if k.catalog.Version >= generatedVersion {
			clauses += " WITH (publish_generated_columns = stored)"
		}
		k.fix("CREATE PUBLICATION %s%s", k.name, clauses)
	case list != "":
		k.add("publication %s lacks %s", k.name, strings.ReplaceAll(list, "ONLY ", ""))
		k.fix("ALTER PUBLICATION %s ADD TABLE %s", k.name, list)
	}
}

// checkOptions checks the options of p. identitiesKnown tells whether all its tables will have
// a replica identity.
func (k tableCheck) checkOptions(p *publication, identitiesKnown bool) {
	switch updates := p.PubUpdate && p.PubDelete; {
	case !updates && !identitiesKnown:
		k.add("publication %s does not publish all operations, and changing that could make updates of its "+
			"other tables fail; choose another Config.Name", k.name)
	case !updates || !p.PubInsert || !p.PubTruncate:
		k.add("publication %s does not publish all operations", k.name)
		k.fix("ALTER PUBLICATION %s SET (publish = 'insert, update, delete, truncate')", k.name)
	}
	if p.PubViaRoot {
		k.add("publication %s has publish_via_partition_root, which hides the truncation of a partition", k.name)
		k.fix("ALTER PUBLICATION %s SET (publish_via_partition_root = false)", k.name)
	}
}
