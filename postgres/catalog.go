package postgres

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
)

// The stream says nothing about a change of the schema, such as a detached partition, a new
// column or a table that is swapped by renaming. The leader therefore reads the catalog
// with every batch. The query takes no lock on the tables.

// tablesSQL is an expression that describes the tables named in $2 as a JSON array. $1 is
// the name of the publication. A row's xmin reveals a change that has been undone again.
// The xmin of the row type changes with a rename, but unlike that of pg_class, not with a
// GRANT. A qualified name avoids to_regclass, which needs the right to use its schema.
const tablesSQL = `(
SELECT json_agg((
  WITH RECURSIVE tree(oid, link) AS (
    SELECT CASE WHEN parts[2] IS NULL THEN to_regclass(given.name)::oid ELSE (
      SELECT oid FROM pg_class WHERE relname = parts[2]::name AND relnamespace = to_regnamespace(quote_ident(parts[1]))
    ) END, '' FROM parse_ident(given.name) parts
    UNION SELECT inhrelid, i.xmin::text FROM pg_inherits i JOIN tree ON inhparent = tree.oid WHERE NOT inhdetachpending)
  SELECT json_agg(json_build_object(
    'OID', c.oid::int8, 'Name', c.relname, 'Schema', c.relnamespace::regnamespace::text,
    'Kind', c.relkind, 'Logged', c.relpersistence = 'p', 'Identity', c.relreplident,
    'Version', concat_ws(' ', link, c.relfilenode, (SELECT xmin FROM pg_type WHERE oid = c.reltype),
      ARRAY(SELECT xmin FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum)),
    'Columns', (
      SELECT json_agg(json_build_object(
        'Name', attname, 'Number', attnum, 'Type', format_type(atttypid, atttypmod),
        'Output', (SELECT typoutput::text FROM pg_type WHERE oid = atttypid),
        'NotNull', attnotnull, 'Generated', attgenerated <> '') ORDER BY attnum)
      FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped),
    'Key', (
      SELECT (indkey::int2[])[0:indnkeyatts-1] FROM pg_index
      WHERE indrelid = c.oid AND indisvalid AND indimmediate
        AND CASE c.relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END LIMIT 1),
    'Listings', (
      SELECT json_agg(json_build_object('Version', concat_ws(' ', p.oid, p.xmin, l.oid, l.xmin),
        'Restricted', restricted) ORDER BY l.oid)
      FROM pg_publication p, (SELECT c.oid UNION SELECT relid FROM pg_partition_ancestors(c.oid)) a(oid),
      LATERAL (
        SELECT oid, xmin, CASE WHEN prqual IS NOT NULL OR prattrs IS NOT NULL THEN prrelid::regclass::text END
        FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = a.oid
        UNION ALL SELECT oid, xmin, NULL FROM pg_publication_namespace
        WHERE pnpubid = p.oid AND pnnspid = (SELECT relnamespace FROM pg_class WHERE oid = a.oid)
        UNION ALL SELECT p.oid, p.xmin, NULL WHERE p.puballtables) l(oid, xmin, restricted)
      WHERE p.pubname = $1)
  ) ORDER BY link <> '', c.oid, link)
  FROM tree, LATERAL (SELECT * FROM pg_class WHERE oid = tree.oid LIMIT 1) c
) ORDER BY position)
FROM unnest($2::text[]) WITH ORDINALITY given(name, position))::text`

// A catalog describes the tables of the rules.
type catalog struct {
	text   string  // value of tablesSQL
	tables []table // one for each rule
}

// A table is the relation that a rule names, followed by its partitions or children at all
// levels. It is empty if the name does not resolve.
type table []relation

// A relation is a row of pg_class.
type relation struct {
	OID      uint32
	Name     string
	Schema   string // quoted if necessary
	Kind     string // relkind
	Logged   bool
	Identity string // relreplident
	Version  string // changes when the relation is attached, rewritten or renamed, or a column is altered
	Columns  []column
	Key      []int // column numbers of the identity index, or else of the primary key
	Listings []listing
}

type column struct {
	Name, Type         string
	Number             int
	Output             string // function that prints a value; a domain has that of its base type
	NotNull, Generated bool
}

// A listing is a catalog row that puts a relation in the publication: by its name, by a
// parent table, by its schema, or through FOR ALL TABLES.
type listing struct {
	Version    string
	Restricted string // name of the listed table, if it has a row filter or a column list
}

// A fingerprint summarizes the catalog entries of a table.
type fingerprint struct{ Schema, Publication string }

func (t table) fingerprint() fingerprint {
	var listings []string
	for _, r := range t {
		for _, l := range r.Listings {
			listings = append(listings, l.Version)
		}
	}
	slices.Sort(listings)
	return fingerprint{hash(t), hash(slices.Compact(listings))}
}

func hash(v any) string { return fmt.Sprintf("%.8x", sha256.Sum256(fmt.Append(nil, v))) }

// catalogArgs returns the arguments of tablesSQL.
func (f *Follower) catalogArgs() []any {
	names := make([]*string, len(f.rules))
	for i := range f.rules {
		if r := &f.rules[i]; r.validTable { // A syntax error would hide the other tables' problems.
			names[i] = &r.table
		}
	}
	return []any{f.name, names}
}

func (f *Follower) readCatalog(ctx context.Context) (c catalog, err error) {
	if err = f.queryRow(ctx, "SELECT "+tablesSQL, f.catalogArgs(), &c.text); err == nil {
		err = json.Unmarshal([]byte(c.text), &c.tables)
	}
	return c, err
}
