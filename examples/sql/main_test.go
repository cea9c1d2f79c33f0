package main

import "testing"

func TestSQLite(t *testing.T) {
	if err := runWithSQLite(); err != nil {
		t.Fatal(err)
	}
}
