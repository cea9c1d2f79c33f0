//go:build ignore

// This program generates package ent. It leaves out schema migration, which has
// large dependencies, and the packages that the tests do not use. Run it with
//
//	go run -mod=mod generate.go && go mod tidy
package main

import (
	"log"
	"os"

	"entgo.io/ent/entc"
	"entgo.io/ent/entc/gen"
)

func main() {
	storage, err := gen.NewStorage("sql")
	if err != nil {
		log.Fatal(err)
	}
	storage.SchemaMode &^= gen.Migrate
	if err := entc.Generate("./schema", &gen.Config{Storage: storage}); err != nil {
		log.Fatal(err)
	}
	for _, dir := range []string{"enttest", "hook", "migrate", "runtime"} {
		if err := os.RemoveAll(dir); err != nil {
			log.Fatal(err)
		}
	}
}
