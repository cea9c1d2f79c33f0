// Package schema is the input from which package ent is generated.
package schema

import (
	"entgo.io/ent"
	"entgo.io/ent/schema/edge"
	"entgo.io/ent/schema/field"
)

// User is the only entity. Its edges lead to other users, which keeps the
// generated code small.
type User struct{ ent.Schema }

// Fields returns the columns of a user.
func (User) Fields() []ent.Field {
	return []ent.Field{field.String("hash").Sensitive()}
}

// Edges returns the relations of a user.
func (User) Edges() []ent.Edge {
	return []ent.Edge{edge.To("reports", User.Type).From("manager").Unique()}
}
