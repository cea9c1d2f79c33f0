package postgres

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// A SetupError lists everything that keeps [Follow] from working. Follow never changes the
// schema itself, because a wrong publication makes the application's updates fail.
type SetupError struct {
	// Problems has a sentence for each problem.
	Problems []string
	// SQL holds the statements that fix the problems, as far as SQL can. Review them, and run
	// them one at a time and in order, as a superuser or as the owner of the tables.
	SQL []string
}

// Error returns the problems and the SQL statements, one per line.
func (e *SetupError) Error() string {
	text := "postgres: wrong set-up:\n  " + strings.Join(e.Problems, "\n  ")
	if len(e.SQL) > 0 {
		text += "\nto fix it, run:\n  " + strings.Join(e.SQL, "\n  ")
	}
	return text
}

func (e *SetupError) add(format string, args ...any) {
	e.Problems = appendNew(e.Problems, fmt.Sprintf(format, args...))
}

func (e *SetupError) fix(format string, args ...any) {
	e.SQL = appendNew(e.SQL, fmt.Sprintf(format, args...)+";")
}

func appendNew[T comparable](list []T, v T) []T {
	if slices.Contains(list, v) {
		return list
	}
	return append(list, v)
}

func quote(name string) string { return pgx.Identifier{name}.Sanitize() }

func (r *relation) sqlName() string { return r.Schema + "." + quote(r.Name) }

// Error codes of the server.
const (
	codeProtocolViolation     = "08P01"
	codeInsufficientPrivilege = "42501"
	codeUndefinedObject       = "42704"
	codeDuplicateObject       = "42710"
	codeObjectInUse           = "55006"
)

// hasCode reports whether err comes from the server, and has a code with one of the prefixes.
func hasCode(err error, prefixes ...string) bool {
	e, ok := errors.AsType[*pgconn.PgError](err)
	return ok && slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(e.Code, p) })
}

// checkSetup returns the catalog, and a *SetupError if there is a problem. Any other error
// means that the database could not be checked.
func (f *Follower) checkSetup(ctx context.Context) (catalog, error) {
	problems := new(SetupError)
	f.checkRules(problems)
	c, err := f.checkDatabase(ctx, problems)
	switch {
	case hasCode(err, codeProtocolViolation):
		problems.add("ConnString must lead to the server itself, not to a pooler: %v", err)
	case hasCode(err, "28", "3D", "42", "0A"): // credentials, database name, table name or privilege
		problems.add("%v", err)
	}
	if problems.Problems != nil {
		return c, problems
	}
	return c, err
}

func (f *Follower) checkRules(problems *SetupError) {
	for i, r := range f.rules {
		switch {
		case r.cache == nil:
			problems.add("rule %d has no cache", i+1)
		case r.problem != "":
			problems.add("%s: %s", r.id(), r.problem)
		case r.cache.Node() != f.node:
			problems.add("%s: the cache belongs to another node", r.id())
		}
	}
}

func (f *Follower) checkDatabase(ctx context.Context, problems *SetupError) (c catalog, err error) {
	s, err := f.checkServer(ctx, problems)
	if err != nil || s.Version < minVersion {
		return c, err
	}
	// Try a connection, because hosted databases grant the right in their own ways.
	conn, connErr := f.connectReplication(ctx)
	if connErr == nil {
		conn.Close(ctx)
	} else if hasCode(connErr, codeInsufficientPrivilege) || s.MaxSenders == 0 && !s.MayReplicate {
		problems.add("role %s lacks the REPLICATION attribute", quote(s.Role))
		problems.fix("ALTER ROLE %s REPLICATION", quote(s.Role))
		connErr = nil
	}
	if c, err = f.readCatalog(ctx); err != nil {
		return c, err
	}
	f.checkPublication(problems, s, f.checkTables(problems, s, c))
	return c, connErr
}

const minVersion = 15

// settings is the result of settingsSQL.
type settings struct {
	Version, MaxSenders, MaxSlots, Slots      int
	Role, Application, WALLevel, StandbyNames string
	InRecovery, MayReplicate                  bool
	// SlotFits reports whether the slot has the right database and plugin. It is nil if
	// the slot does not exist.
	SlotFits    *bool
	Standbys    []string
	Publication *struct {
		PubInsert, PubUpdate, PubDelete, PubTruncate, PubViaRoot bool
		PubGenCols                                               string
	}
}

const settingsSQL = `SELECT json_build_object(
  'Version', current_setting('server_version_num')::int / 10000,
  'MaxSenders', current_setting('max_wal_senders')::int,
  'MaxSlots', current_setting('max_replication_slots')::int,
  'Slots', (SELECT count(*) FROM pg_replication_slots WHERE slot_name <> $1),
  'Role', session_user, 'Application', current_setting('application_name'),
  'MayReplicate', (SELECT rolreplication OR rolsuper FROM pg_roles WHERE rolname = session_user),
  'WALLevel', current_setting('wal_level'), 'InRecovery', pg_is_in_recovery(),
  'StandbyNames', current_setting('synchronous_standby_names'),
  'SlotFits', (SELECT (plugin = 'pgoutput' AND database = current_database()) IS TRUE
    FROM pg_replication_slots WHERE slot_name = $1),
  'Standbys', (SELECT json_agg(DISTINCT r.application_name)
    FROM pg_stat_replication r JOIN pg_stat_activity a USING (pid) WHERE a.datid IS NULL),
  'Publication', (SELECT to_json(p) FROM pg_publication p WHERE pubname = $1))`

func (f *Follower) checkServer(ctx context.Context, problems *SetupError) (*settings, error) {
	s := new(settings)
	if err := f.queryRow(ctx, settingsSQL, []any{f.name}, s); err != nil {
		return nil, err
	}
	if s.Version < minVersion {
		problems.add("the server is PostgreSQL %d, but must be %d or later", s.Version, minVersion)
	}
	if s.InRecovery {
		problems.add("the server is a standby; ConnString must lead to the primary")
	}
	if s.WALLevel != "logical" {
		problems.add("wal_level is %s instead of logical; restart the server after changing it", s.WALLevel)
		problems.fix("ALTER SYSTEM SET wal_level = logical")
	}
	if s.MaxSenders == 0 {
		problems.add("max_wal_senders is 0; restart the server after changing it")
		problems.fix("ALTER SYSTEM SET max_wal_senders = 10")
	}
	if s.Slots >= s.MaxSlots {
		problems.add("no replication slot is free; restart the server after raising max_replication_slots")
		problems.fix("ALTER SYSTEM SET max_replication_slots = %d", s.Slots+1)
	}
	if s.SlotFits != nil && !*s.SlotFits {
		problems.add("slot %s belongs to another database or program; choose another Config.Name", f.name)
	}
	checkStandbyNames(problems, s)
	return s, nil
}

var standbyName = regexp.MustCompile(`"(?:[^"]|"")*"|[^\s,()]+`)

// checkStandbyNames checks that the leader cannot become a synchronous standby. A commit
// would wait for the leader, which waits for the commit to become visible.
func checkStandbyNames(problems *SetupError, s *settings) {
	prefix, list, suffix := "", s.StandbyNames, ""
	if method, rest, ok := strings.Cut(list, "("); ok && !strings.Contains(method, `"`) {
		prefix, list, suffix = method+"(", rest, ")"
	}
	names := standbyName.FindAllString(list, -1)
	others := slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		name = strings.Trim(name, `"`)
		return name == "*" || strings.EqualFold(name, s.Application)
	})
	if len(others) == len(names) {
		return
	}
	for _, name := range s.Standbys {
		others = appendNew(others, quote(name))
	}
	advice, value := "name the real standbys instead", prefix+strings.Join(others, ", ")+suffix
	if len(others) == 0 {
		advice, value = advice+" (none is connected, so the SQL turns synchronous replication off)", ""
	}
	problems.add("synchronous_standby_names matches the follower %q; %s", s.Application, advice)
	problems.fix("ALTER SYSTEM SET synchronous_standby_names = '%s'", strings.ReplaceAll(value, "'", "''"))
	problems.fix("SELECT pg_reload_conf()")
}

// checkTables checks the tables of the rules. It returns the tables that can be published
// once the fixes have been applied.
func (f *Follower) checkTables(problems *SetupError, s *settings, c catalog) (publishable []table) {
	needed := make(map[uint32][]column) // template columns of all rules, by relation
	for i, t := range c.tables {
		if len(t) == 0 {
			if f.rules[i].validTable {
				problems.add("table %s does not exist", f.rules[i].table)
			}
			continue
		}
		for _, name := range f.rules[i].template.columns {
			if !checkColumn(problems, &t[0], name, f.rules[i].tags) {
				continue
			}
			for _, r := range t {
				needed[r.OID] = appendNew(needed[r.OID], r.column(name))
			}
		}
	}
	for _, t := range c.tables {
		ok := len(t) > 0
		for _, r := range t {
			switch r.Kind {
			case "p": // A partitioned table has no rows of its own.
			case "r":
				if !r.Logged {
					problems.add("table %s is unlogged", r.sqlName())
					problems.fix("ALTER TABLE %s SET LOGGED", r.sqlName())
				}
				ok = checkIdentity(problems, s, &r, needed[r.OID]) && ok
			default:
				problems.add("%s is a view or another kind of relation that cannot be followed", r.sqlName())
				ok = false
			}
		}
		if ok {
			publishable = append(publishable, t)
		}
	}
	return publishable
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
	case c.Generated:
		problems.add("column %q of %s is generated, and is not replicated", name, r.sqlName())
	case slices.Contains(allowed, c.Output), tags && strings.HasSuffix(c.Output, "citextout"):
		return true
	default:
		problems.add("column %q of %s has type %s; a template allows integers, text, varchar, uuid, enums and date, "+
			"and citext for tags", name, r.sqlName(), c.Type)
	}
	return false
}

// checkIdentity checks that the replica identity of r includes the needed columns, because
// the stream has the old values of no other columns. It returns false if it knows no fix.
func checkIdentity(problems *SetupError, s *settings, r *relation, needed []column) bool {
	outside := slices.DeleteFunc(slices.Clone(needed), func(c column) bool { return slices.Contains(r.Key, c.Number) })
	hasGenerated := slices.ContainsFunc(r.Columns, func(c column) bool { return c.Generated })
	switch {
	case r.Identity == "f" &&
		(!hasGenerated || s.Version < 18 || s.Publication != nil && s.Publication.PubGenCols == "s"):
		return true
	case r.Identity == "f":
		problems.add("table %s has generated columns in its replica identity, so publishing it makes updates fail",
			r.sqlName())
	case r.Identity == "n" || len(r.Key) == 0:
		problems.add("table %s has no replica identity, such as a primary key that is not deferrable", r.sqlName())
	case len(outside) > 0:
		problems.add("the replica identity of %s lacks %s", r.sqlName(), columnList(outside))
	default:
		return true
	}
	nullable := slices.DeleteFunc(slices.Clone(outside), func(c column) bool { return c.NotNull })
	switch {
	case !hasGenerated && (len(r.Key) == 0 || len(nullable) > 0):
		problems.fix("ALTER TABLE %s REPLICA IDENTITY FULL", r.sqlName())
	case len(r.Key) == 0:
		return false
	case len(nullable) > 0:
		problems.add("table %s has generated columns, so %s must first be made NOT NULL",
			r.sqlName(), columnList(nullable))
		return false
	case len(outside) == 0:
		problems.fix("ALTER TABLE %s REPLICA IDENTITY DEFAULT", r.sqlName())
	default:
		key := slices.DeleteFunc(slices.Clone(r.Columns),
			func(c column) bool { return !slices.Contains(r.Key, c.Number) })
		columns := columnList(append(key, outside...))
		index := quote(fmt.Sprintf("%.40s_identity_%.6s", r.Name, hash(r.Name+columns)))
		problems.fix("CREATE UNIQUE INDEX IF NOT EXISTS %s ON %s (%s)", index, r.sqlName(), columns)
		problems.fix("ALTER TABLE %s REPLICA IDENTITY USING INDEX %s", r.sqlName(), index)
	}
	return true
}

func columnList(columns []column) string {
	var names []string
	for _, c := range columns {
		names = append(names, quote(c.Name))
	}
	return strings.Join(names, ", ")
}

func (f *Follower) checkPublication(problems *SetupError, s *settings, tables []table) {
	name := quote(f.name)
	var unlisted []string
	for _, t := range tables {
		for _, r := range t {
			if r.Kind == "p" && len(r.Listings) == 0 && len(t) > 1 {
				continue
			} else if len(r.Listings) == 0 && t[0].Kind == "p" { // Listing the root covers future partitions.
				unlisted = appendNew(unlisted, t[0].sqlName())
			} else if len(r.Listings) == 0 {
				unlisted = appendNew(unlisted, "ONLY "+r.sqlName())
			}
			for _, l := range r.Listings {
				if l.Restricted != "" {
					problems.add("publication %s has a row filter or a column list for %s", name, l.Restricted)
					problems.fix("ALTER PUBLICATION %s DROP TABLE ONLY %s", name, l.Restricted)
					problems.fix("ALTER PUBLICATION %s ADD TABLE ONLY %s", name, l.Restricted)
				}
			}
		}
	}
	p, list := s.Publication, strings.Join(unlisted, ", ")
	if p == nil {
		if problems.add("publication %s does not exist", name); list != "" {
			problems.fix("CREATE PUBLICATION %s FOR TABLE %s", name, list)
		}
		return
	}
	if list != "" {
		problems.add("publication %s lacks %s", name, strings.ReplaceAll(list, "ONLY ", ""))
		problems.fix("ALTER PUBLICATION %s ADD TABLE %s", name, list)
	}
	if !p.PubInsert || !p.PubUpdate || !p.PubDelete || !p.PubTruncate {
		problems.add("publication %s does not publish all operations", name)
		problems.fix("ALTER PUBLICATION %s SET (publish = 'insert, update, delete, truncate')", name)
	}
	if p.PubViaRoot {
		problems.add("publication %s has publish_via_partition_root, which hides the truncation of a partition", name)
		problems.fix("ALTER PUBLICATION %s SET (publish_via_partition_root = false)", name)
	}
}

func (f *Follower) warnIfWALIsUnlimited(ctx context.Context) {
	var limit string
	if f.queryRow(ctx, "SHOW max_slot_wal_keep_size", nil, &limit) == nil && limit == "-1" {
		f.log.Warn("max_slot_wal_keep_size is unlimited; an abandoned slot can fill the database's disk")
	}
}
