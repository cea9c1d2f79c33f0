package postgres

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// The stream says nothing about a change of the schema, such as a detached partition, a new
// column or a table that is swapped by renaming. The leader therefore checks the catalog
// before it stores a checkpoint. The query takes no lock on the tables.

// catalogSQL returns the catalog of the tables named in $2 and of the publication $1 as
// JSON, or NULL if its stamp still equals $3. The stamp is a checksum of row versions, which
// costs far less than the description. Names and partitions are resolved without the
// server's functions for that purpose, which ignore the snapshot of the query.
const catalogSQL = `
WITH RECURSIVE roots(position, oid) AS MATERIALIZED (
  SELECT position, (
    SELECT c.oid FROM parse_ident(name) parts,
      unnest(CASE WHEN parts[2] IS NULL THEN current_schemas(true) ELSE parts[1:1]::name[] END)
        WITH ORDINALITY path(nspname, rank)
      JOIN pg_namespace n USING (nspname),
      LATERAL (
        SELECT oid FROM pg_class WHERE relname = parts[cardinality(parts)]::name AND relnamespace = n.oid LIMIT 1) c
    ORDER BY rank LIMIT 1)
  FROM unnest($2::text[]) WITH ORDINALITY given(name, position)
), ancestors(root, oid, link) AS (
  SELECT oid, oid, '' FROM roots
  UNION SELECT root, inhparent, i.xmin::text FROM ancestors a, LATERAL (
    SELECT inhparent, xmin FROM pg_inherits WHERE inhrelid = a.oid AND NOT inhdetachpending
      AND (SELECT relispartition FROM pg_class WHERE oid = a.oid) LIMIT 1) i
), tree(root, oid, path, link, version, is_parent, is_partition, namespace) AS (
  SELECT oid, oid, ARRAY(SELECT oid FROM ancestors WHERE root = c.oid), '', xmin, relhassubclass, false, relnamespace
  FROM pg_class c WHERE oid = ANY(ARRAY(SELECT oid FROM roots))
  UNION ALL SELECT root, inhrelid, CASE WHEN relispartition THEN path END || inhrelid, i.xmin::text, c.xmin,
    relhassubclass, relispartition, relnamespace
  FROM tree,
    LATERAL (SELECT inhrelid, xmin FROM pg_inherits WHERE inhparent = tree.oid AND NOT inhdetachpending OFFSET 0) i,
    LATERAL (SELECT xmin, relhassubclass, relispartition, relnamespace FROM pg_class WHERE oid = inhrelid LIMIT 1) c
  WHERE is_parent
), types(root, oid) AS ( -- The row type and its user-defined parts, whose OIDs start at 16384.
  SELECT oid, (SELECT reltype FROM pg_class WHERE oid = roots.oid) FROM roots
  UNION SELECT root, part FROM types t, LATERAL (
    SELECT unnest(ARRAY[typelem, typbasetype]
      || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0)
      || ARRAY(SELECT rngsubtype FROM pg_range WHERE typtype IN ('r', 'm') AND t.oid IN (rngtypid, rngmultitypid)))
    FROM pg_type WHERE oid = t.oid) parts(part)
  WHERE part >= 16384
), dependencies(root, version) AS (
  SELECT root, version FROM types t, LATERAL (
    SELECT concat_ws(' ', oid, xmin) FROM pg_enum WHERE enumtypid = t.oid
    UNION ALL SELECT concat_ws(' ', attrelid, attnum, xmin) FROM pg_attribute
      WHERE attrelid = (SELECT nullif(typrelid, root) FROM pg_type WHERE oid = t.oid) OFFSET 0) v(version)
  UNION ALL SELECT c.oid, version FROM pg_class c, LATERAL (
    SELECT concat_ws(' ', oid, xmin) FROM pg_namespace WHERE oid = relnamespace
    UNION ALL SELECT concat_ws(' ', oid, xmin) FROM pg_policy WHERE polrelid = c.oid AND relrowsecurity
    OFFSET 0) v(version)
  WHERE c.oid = ANY(ARRAY(SELECT oid FROM roots))
), stamp(stamp) AS (
  SELECT sum(hashtextextended(version, 0))::text FROM (
    SELECT roots::text FROM roots
    UNION ALL SELECT version FROM dependencies
    UNION ALL SELECT concat_ws(' ', oid, link, (SELECT xmin FROM pg_class WHERE oid = a.oid)) FROM ancestors a
    UNION ALL SELECT concat_ws(' ', oid, link, version) FROM tree
    UNION ALL SELECT concat_ws(' ', attrelid, attnum, xmin) FROM pg_attribute
      WHERE attrelid = ANY(ARRAY(SELECT oid FROM tree WHERE NOT is_partition)) AND attnum > 0
    UNION ALL SELECT concat_ws(' ', indexrelid, xmin) FROM pg_index
      WHERE indrelid = ANY(ARRAY(SELECT oid FROM tree)) AND indisunique
    UNION ALL SELECT concat_ws(' ', oid, xmin) FROM pg_publication
    UNION ALL SELECT nspname FROM pg_namespace WHERE oid = ANY(ARRAY(SELECT DISTINCT namespace FROM tree))
    UNION ALL SELECT concat_ws(' ', oid, xmin) FROM pg_publication_rel
    UNION ALL SELECT concat_ws(' ', oid, xmin) FROM pg_publication_namespace) versions(version))
SELECT CASE WHEN stamp <> $3 THEN convert_to(json_build_object(
  'Stamp', stamp, 'Version', current_setting('server_version_num')::int / 10000,
  'Publication', (
    SELECT to_jsonb(p) || jsonb_build_object('HasOtherTables', puballtables
      OR EXISTS (SELECT FROM pg_publication_namespace WHERE pnpubid = p.oid)
      OR EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid NOT IN (SELECT oid FROM tree)))
    FROM pg_publication p WHERE pubname = $1),
  'Tables', (
    SELECT json_agg((
      SELECT json_agg(` + relationSQL + ` ORDER BY link <> '', c.oid, link)
      FROM tree, LATERAL (SELECT * FROM pg_class WHERE oid = tree.oid LIMIT 1) c WHERE root = roots.oid
    ) ORDER BY position) FROM roots))::text,
  CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END) END -- Names may be invalid text.
FROM stamp`

// relationSQL describes the row c of pg_class. A row's xmin reveals a change that has been
// undone again. The xmin of the row type changes with the name and the schema, but unlike
// the xmin in pg_class, not with a GRANT.
const relationSQL = `json_build_object(
  'OID', c.oid::int8, 'Name', c.relname, 'Schema', c.relnamespace::regnamespace::text, 'File', c.relfilenode,
  'Kind', c.relkind, 'Logged', c.relpersistence = 'p', 'Identity', c.relreplident, 'LastColumn', c.relnatts,
  'Security', ARRAY[c.relrowsecurity, c.relforcerowsecurity],
  'Version', coalesce(nullif(link, ''), (SELECT xmin::text FROM pg_type WHERE oid = c.reltype)),
  'Uses', (SELECT md5(string_agg(version, ',' ORDER BY version)) FROM dependencies WHERE root = c.oid),
  'Columns', (
    SELECT json_agg(json_build_object(
      'Name', attname, 'Number', attnum, 'Type', format_type(atttypid, atttypmod), 'Version', xmin,
      'Output', (SELECT typoutput::text FROM pg_type WHERE oid = atttypid), 'Collation', attcollation,
      'Inexact', (SELECT NOT collisdeterministic FROM pg_collation WHERE oid = attcollation),
      'Expression', (SELECT md5(adbin) FROM pg_attrdef WHERE attgenerated = 'v' AND adrelid = c.oid AND adnum = attnum),
      'NotNull', attnotnull, 'Generated', attgenerated) ORDER BY attnum)
    FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped),
  'Key', (
    SELECT (indkey::int2[])[0:indnkeyatts-1] FROM pg_index
    WHERE indrelid = c.oid AND indisvalid AND indimmediate AND (indisprimary OR indisreplident AND c.relreplident = 'i')
    ORDER BY indisreplident DESC LIMIT 1),
  'LostIndex', c.relreplident = 'i' AND
    (SELECT indrelid FROM pg_index WHERE indrelid = c.oid AND indisvalid AND indisreplident LIMIT 1) IS NULL,
  'Listings', (
    SELECT json_agg(json_build_object(
      'Publication', pubname, 'Own', pubname = $1, 'Updates', pubupdate OR pubdelete,
      'Stored', to_jsonb(p)->>'pubgencols' = 's', 'Table', prrelid::regclass::text, 'Direct', prrelid = c.oid,
      'RowFilter', prqual IS NOT NULL, 'ColumnList', prattrs IS NOT NULL,
      'Version', concat_ws(' ', p.oid, p.xmin, l.version,
        CASE WHEN NOT puballtables THEN (SELECT link FROM ancestors WHERE root = tree.root AND oid = a.oid) END)))
    FROM unnest(path) a(oid), pg_publication p, LATERAL (
      SELECT concat_ws(' ', oid, xmin), prrelid, prqual, prattrs
        FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = a.oid
      UNION ALL SELECT concat_ws(' ', oid, xmin,
          (SELECT xmin FROM pg_type WHERE oid = (SELECT reltype FROM pg_class WHERE oid = a.oid))), NULL, NULL, NULL
        FROM pg_publication_namespace
        WHERE pnpubid = p.oid AND pnnspid = (SELECT relnamespace FROM pg_class WHERE oid = a.oid)
      UNION ALL SELECT '', NULL, NULL, NULL WHERE p.puballtables OFFSET 0) l(version)))`

// A catalog describes the tables of the rules. It is immutable.
type catalog struct {
	Stamp       string
	Version     int          // major version of the server
	Publication *publication // nil if it does not exist
	Tables      []table      // one for each rule

	problems *SetupError // of all rules
	broken   []bool      // whether each rule has a problem
}

// A publication is a row of pg_publication.
type publication struct {
	PubInsert, PubUpdate, PubDelete, PubTruncate, PubViaRoot bool

	PubGenCols     string // storedColumn if stored generated columns are published
	HasOtherTables bool   // whether it may include a table that no rule names
}

// A table is the relation that a rule names, followed by its partitions or children at all
// levels. It is empty if the name does not resolve.
type table []relation

func (t table) includes(oid uint32) bool {
	return slices.ContainsFunc(t, func(r relation) bool { return r.OID == oid })
}

// A relation is a row of pg_class.
type relation struct {
	OID        uint32
	Name       string
	Schema     string // quoted if necessary
	Kind       string // relkind
	Logged     bool
	Security   [2]bool // whether row-level security is enabled, and forced
	Version    string  // changes with the root's name, schema or owner, or when a partition is attached
	File       string  // changes when the relation is rewritten
	Uses       string  // changes with the root's schema, policies, enums and composite types
	Columns    []column
	LastColumn int    // highest column number, including dropped columns
	Identity   string // relreplident
	LostIndex  bool   // whether the identity is an index that has been dropped
	Key        []int  // column numbers of the identity index, or else of the primary key
	Listings   []listing
}

type column struct {
	Name, Type string
	Number     int
	Version    string // changes with every ALTER COLUMN
	Output     string // function that prints a value; a domain has that of its base type
	Collation  string
	Inexact    bool // whether different strings can be equal under the collation
	NotNull    bool
	Generated  string // storedColumn, virtualColumn or ""
	Expression string // hash of the expression of a virtual column
}

// Kinds of generated columns.
const (
	storedColumn  = "s"
	virtualColumn = "v"
)

// A listing is a catalog row that puts a relation in a publication: by its name, by a
// parent table, by its schema, or through FOR ALL TABLES.
type listing struct {
	Publication string
	Own         bool // whether the publication is the follower's
	Updates     bool // whether it publishes updates or deletes
	Stored      bool // whether it publishes stored generated columns

	Version               string
	Table                 string // name of the listed table, if any
	Direct                bool   // whether that table is the relation itself
	RowFilter, ColumnList bool
}

// A fingerprint summarizes the catalog entries of a table.
type fingerprint struct {
	Shape       string // columns and partitions, as far as a query can observe them
	Publication string
	Altered     string // versions of the columns
	File        string
}

func (t table) fingerprint() fingerprint {
	if len(t) == 0 {
		return fingerprint{}
	}
	shape := []any{t[0].LastColumn, t[0].Security, t[0].Uses}
	var listings, altered []string
	for _, c := range t[0].Columns {
		output := strings.Replace(c.Output, "varcharout", "textout", 1)
		shape = append(shape, c.Number, c.Name, output, c.Collation, c.Expression)
		altered = append(altered, c.Version)
	}
	for i, r := range t {
		direct := false
		for _, l := range r.Listings {
			if l.Own {
				listings = append(listings, l.Version)
				direct = direct || l.Direct
			}
		}
		// A new file is the only trace of a period as an unlogged table, which the server
		// forbids only for a table that is listed by name.
		shape = append(shape, r.OID, r.Version)
		if i > 0 || !direct {
			shape = append(shape, r.File)
		}
	}
	slices.Sort(listings)
	return fingerprint{hash(shape), hash(slices.Compact(listings)), hash(altered), t[0].File}
}

// differs reports whether a query may return other results than at an earlier fingerprint.
// An altered column alone, as after SET DEFAULT, is harmless, and so is a new file alone, as
// after VACUUM FULL. Both together indicate ALTER COLUMN ... TYPE ... USING.
//
// watched tells whether a leader has kept checking the catalog in between. If not, an
// altered column may have had another name for a while.
func (f fingerprint) differs(before fingerprint, watched bool) bool {
	valuesMayDiffer := f.Altered != before.Altered && (f.File != before.File || !watched)
	return f.Shape != before.Shape || f.Publication != before.Publication || valuesMayDiffer
}

func hash(v any) string { return fmt.Sprintf("%.8x", sha256.Sum256(fmt.Append(nil, v))) }

// readCatalog updates f.catalog and returns it. The pointer changes only with the stamp.
func (f *Follower) readCatalog(ctx context.Context, db connection) (*catalog, error) {
	names := make([]*string, len(f.rules))
	for i := range f.rules {
		if r := &f.rules[i]; r.validTable { // A syntax error would hide the other tables' problems.
			names[i] = &r.table
		}
	}
	var text []byte
	var c *catalog
	err := db.queryRow(ctx, catalogSQL, []any{f.name, names, f.catalog.Load().Stamp}, &text)
	if err == nil && text != nil {
		err = json.Unmarshal(text, &c)
	}
	if err != nil {
		return nil, fmt.Errorf("postgres: read catalog: %w", err)
	}
	if c != nil {
		c.problems = checkTables(f.name, c, f.rules, c.Tables)
		for i := range f.rules {
			c.broken = append(c.broken, checkTables(f.name, c, f.rules[i:i+1], c.Tables[i:i+1]).Problems != nil)
		}
		f.catalog.Store(c)
	}
	return f.catalog.Load(), nil
}

// clearWithDerived adds a Clear to b for a rule that has missed changes, and for the later
// rules of the same table, whose caches may have been reloaded from the stale entries.
func (c *catalog) clearWithDerived(b *batch, rule int, reason string) {
	b.clear(rule, reason)
	for later := rule + 1; later < len(c.Tables); later++ {
		t := c.Tables[rule]
		u := c.Tables[later]
		if len(t) > 0 && len(u) > 0 && (t.includes(u[0].OID) || u.includes(t[0].OID)) {
			b.clear(later, reason)
		}
	}
}
