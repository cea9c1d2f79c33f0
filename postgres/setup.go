package postgres

import (
	"cmp"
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
	// Stop at the first error. On a busy database, set lock_timeout first, because
	// other queries queue behind a waiting ALTER TABLE.
	SQL []string
}

// Error returns the problems and the SQL statements, one per line.
func (e *SetupError) Error() string {
	text := "postgres: wrong set-up:\n  " + strings.Join(e.Problems, "\n  ")
	if len(e.SQL) > 0 {
		text += "\nto fix it, run:\n  " + strings.Join(e.SQL, "\n  ")
	}
	if strings.Contains(text, "REPLICA IDENTITY FULL;") {
		text += "\nREPLICA IDENTITY FULL logs the whole old row of each update or delete: about 1.6 times " +
			"the WAL for small rows, and 100 times for a small update of a row with a 20 kB value"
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

// checkSetup returns a *SetupError if there is a problem. Any other error means that the
// database could not be checked. canLead reports whether the stream can be read, which a
// problem with a table does not prevent.
func (f *Follower) checkSetup(ctx context.Context) (canLead bool, err error) {
	problems := new(SetupError)
	f.checkRules(problems)
	c, err := f.checkDatabase(ctx, problems)
	switch {
	case hasCode(err, codeProtocolViolation):
		problems.add("ConnString must lead to the server itself, not to a pooler: %v", err)
	case hasCode(err, "28", "3D", "42", "0A"): // credentials, database name, table name or privilege
		problems.add("%v", err)
	}
	if c != nil {
		canLead = err == nil && problems.Problems == nil && c.Publication != nil
		problems.Problems = append(problems.Problems, c.problems.Problems...)
		problems.SQL = append(problems.SQL, c.problems.SQL...)
	}
	if problems.Problems != nil {
		return canLead, problems
	}
	return canLead, err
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

func (f *Follower) checkDatabase(ctx context.Context, problems *SetupError) (c *catalog, err error) {
	s, err := f.checkServer(ctx, problems)
	if err != nil || s.Version < minVersion {
		return c, err
	}
	// Try a connection, because hosted databases grant the right in their own ways.
	conn, connErr := f.connectReplication(ctx)
	if connErr == nil {
		conn.Close(ctx)
	} else if hasCode(connErr, codeInsufficientPrivilege) || (s.MaxSenders == 0 && !s.MayReplicate) {
		problems.add("role %s lacks the REPLICATION attribute; give the follower its own role", quote(s.Role))
		problems.fix("ALTER ROLE %s REPLICATION", quote(s.Role))
		connErr = nil
	}
	c, err = f.readCatalog(ctx, f.db)
	return c, cmp.Or(err, connErr)
}

const minVersion = 15

// settings is the result of settingsSQL.
type settings struct {
	Version, MaxSenders, MaxSlots, Slots      int
	Role, Application, WALLevel, StandbyNames string
	InRecovery, ReadOnly, MayReplicate        bool
	// SlotFits reports whether the slot has the right database and plugin. It is nil if
	// the slot does not exist.
	SlotFits *bool
	Standbys []string
}

const settingsSQL = `SELECT json_build_object(
  'Version', current_setting('server_version_num')::int / 10000,
  'MaxSenders', current_setting('max_wal_senders')::int,
  'MaxSlots', current_setting('max_replication_slots')::int,
  'Slots', (SELECT count(*) FROM pg_replication_slots WHERE slot_name <> $1),
  'Role', session_user, 'Application', current_setting('application_name'),
  'MayReplicate', (SELECT rolreplication OR rolsuper FROM pg_roles WHERE rolname = session_user),
  'WALLevel', current_setting('wal_level'), 'InRecovery', pg_is_in_recovery(),
  'ReadOnly', ` + readOnlySQL + `,
  'StandbyNames', current_setting('synchronous_standby_names'),
  'SlotFits', (SELECT (plugin = 'pgoutput' AND database = current_database()) IS TRUE
    FROM pg_replication_slots WHERE slot_name = $1),
  'Standbys', (SELECT json_agg(DISTINCT r.application_name)
    FROM pg_stat_replication r JOIN pg_stat_activity a USING (pid) WHERE a.datid IS NULL))`

func (f *Follower) checkServer(ctx context.Context, problems *SetupError) (*settings, error) {
	s := new(settings)
	if err := f.db.queryRow(ctx, settingsSQL, []any{f.name}, s); err != nil {
		return nil, err
	}
	if s.Version < minVersion {
		problems.add("the server is PostgreSQL %d, but must be %d or later", s.Version, minVersion)
	}
	if s.InRecovery {
		problems.add("the server is a standby; ConnString must lead to the primary")
	} else if s.ReadOnly {
		problems.add("default_transaction_read_only is on, as on a former primary; " +
			"ConnString must lead to the writable primary")
	}
	if s.WALLevel != "logical" {
		problems.add("wal_level is %s instead of logical; change it on this server and on each standby, "+
			"and restart them", s.WALLevel)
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
	prefix := ""
	list := s.StandbyNames
	suffix := ""
	if method, rest, ok := strings.Cut(list, "("); ok && !strings.Contains(method, `"`) {
		prefix = method + "("
		list = rest
		suffix = ")"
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
	advice := "name the real standbys instead"
	value := prefix + strings.Join(others, ", ") + suffix
	if len(others) == 0 {
		advice += " (none is connected, so the SQL turns synchronous replication off)"
		value = ""
	}
	problems.add("synchronous_standby_names matches the follower %q; %s", s.Application, advice)
	problems.fix("ALTER SYSTEM SET synchronous_standby_names = '%s'", strings.ReplaceAll(value, "'", "''"))
	problems.fix("SELECT pg_reload_conf()")
}

func (f *Follower) warnIfWALIsUnlimited(ctx context.Context) {
	var limit string
	if f.db.queryRow(ctx, "SHOW max_slot_wal_keep_size", nil, &limit) == nil && limit == "-1" {
		f.log.Warn("max_slot_wal_keep_size is unlimited; an abandoned slot can fill the database's disk")
	}
}
