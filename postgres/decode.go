package postgres

import (
	"cmp"
	"slices"

	"github.com/jackc/pglogrepl"
)

// A decoder turns the messages of pgoutput into batches. It does no I/O.
type decoder struct {
	name     string // prefix of this cluster's markers
	rules    []Rule
	catalog  *catalog
	layouts  map[uint32]*pglogrepl.RelationMessage // by relation
	bindings map[uint32][]binding                  // by relation
	current  *batch                                // transaction in progress, or nil
}

// A binding applies a rule to one relation. Partitions may order their columns differently.
type binding struct {
	rule      int
	positions []int // of the template's columns in a row; -1 for a missing column
	hasOld    bool  // whether all these columns are in the replica identity
}

// use binds the rules to the tables of c from now on.
func (d *decoder) use(c *catalog) {
	if c != d.catalog {
		d.catalog = c
		for _, m := range d.layouts {
			d.bind(m)
		}
	}
}

// decode processes one message. At the end of a transaction, it returns its batch.
func (d *decoder) decode(message pglogrepl.Message) (committed *batch) {
	switch m := message.(type) {
	case *pglogrepl.RelationMessage:
		d.bind(m)
	case *pglogrepl.BeginMessage:
		d.current = newBatch(len(d.rules))
		d.current.xids = []uint32{m.Xid}
	case *pglogrepl.InsertMessage:
		for _, b := range d.bindings[m.RelationID] {
			d.expand(b, m.Tuple, nil)
		}
	case *pglogrepl.UpdateMessage:
		d.change(m.RelationID, m.OldTuple, m.NewTuple)
	case *pglogrepl.DeleteMessage:
		d.change(m.RelationID, m.OldTuple, nil)
	case *pglogrepl.TruncateMessage:
		for _, id := range m.RelationIDs {
			for _, b := range d.bindings[id] {
				d.current.clear(b.rule, "the table was truncated")
			}
		}
	case *pglogrepl.LogicalDecodingMessage:
		if m.Transactional && m.Prefix == d.name {
			d.current.marked = true
		}
	case *pglogrepl.CommitMessage:
		committed = d.current
		d.current = nil
		committed.end = m.TransactionEndLSN
	}
	return committed
}

// bind records the layout of a relation. The server sends the layout before the relation's
// first row, and again after each change of its schema.
func (d *decoder) bind(m *pglogrepl.RelationMessage) {
	delete(d.bindings, m.RelationID)
	d.layouts[m.RelationID] = m
	known := slices.ContainsFunc(d.catalog.Tables, func(t table) bool { return t.includes(m.RelationID) })
	for rule, t := range d.catalog.Tables {
		b := binding{rule: rule, hasOld: true}
		for _, name := range d.rules[rule].template.columns {
			i := slices.IndexFunc(m.Columns, func(c *pglogrepl.RelationMessageColumn) bool { return c.Name == name })
			b.positions = append(b.positions, i)
			b.hasOld = b.hasOld && i >= 0 && m.Columns[i].Flags&1 != 0
		}
		if t.includes(m.RelationID) || (!known && b.hasOld && t.mayHaveIncluded(m)) {
			d.bindings[m.RelationID] = append(d.bindings[m.RelationID], b)
		}
	}
}

// mayHaveIncluded reports whether m has the columns of a partition of t. A partition that
// is created and dropped between two catalog checks leaves no other trace. If m is an
// unrelated table, the only effect is unnecessary invalidation.
func (t table) mayHaveIncluded(m *pglogrepl.RelationMessage) bool {
	if len(t) == 0 || t[0].Kind != "p" || len(m.Columns) > len(t[0].Columns) {
		return false
	}
	for _, want := range t[0].Columns {
		matches := func(c *pglogrepl.RelationMessageColumn) bool { return c.Name == want.Name }
		if want.Generated == "" && !slices.ContainsFunc(m.Columns, matches) {
			return false
		}
	}
	return true
}

// change handles an update or a delete. before is nil if the identity has not changed.
func (d *decoder) change(relation uint32, before, after *pglogrepl.TupleData) {
	for _, b := range d.bindings[relation] {
		if !b.hasOld {
			d.missValue(b.rule)
		}
		d.expand(b, before, nil)
		d.expand(b, after, before)
	}
}

// expand adds the key or tag of row, which may be nil. It takes unchanged values that are
// stored out of line (TOAST) from the row before the change.
func (d *decoder) expand(b binding, row, before *pglogrepl.TupleData) {
	if row == nil || d.current.changes[b.rule].clearReason != "" {
		return
	}
	rule := &d.rules[b.rule]
	name := []byte(rule.template.literals[0])
	for i, position := range b.positions {
		value := cmp.Or(valueAt(row, position), valueAt(before, position))
		if value == nil {
			d.missValue(b.rule)
			return
		} else if value.DataType == pglogrepl.TupleDataTypeNull {
			return
		}
		name = append(append(name, value.Data...), rule.template.literals[i+1]...)
	}
	maxLength, maxCount := rule.limits()
	if len(name) <= maxLength {
		d.current.add(b.rule, string(name))
	}
	if len(d.current.changes[b.rule].names) > maxCount || d.current.bytes > maxBatchBytes {
		d.current.clear(b.rule, "a transaction changed too many rows")
	}
}

// missValue handles a row whose key or tag is unknown. A broken rule may meet such a row in
// every transaction, so missValue skips its Clear. checkCatalog schedules a Clear
// after the repair.
func (d *decoder) missValue(rule int) {
	if !d.catalog.broken[rule] {
		d.current.clear(rule, "a changed row lacks a value that the template needs")
	}
}

// valueAt returns a column of row, or nil if the stream does not have its value.
func valueAt(row *pglogrepl.TupleData, position int) *pglogrepl.TupleDataColumn {
	if row == nil || position < 0 || row.Columns[position].DataType == pglogrepl.TupleDataTypeToast {
		return nil
	}
	return row.Columns[position]
}
