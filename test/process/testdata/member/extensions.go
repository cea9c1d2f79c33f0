package main

import (
	"bytes"
	"context"
	"io"
	"strings"

	"github.com/peercache/peercache/internal/model/snapfile"
	"github.com/peercache/peercache/snapshot"
)

// Extensions returns the extension fields of all entries in a snapshot of the
// cluster whose keys have the prefix.
func (m *Member) Extensions(prefix string, fields *map[string]string) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	var b bytes.Buffer
	_, err := m.node.Snapshot(ctx, &b, snapshot.Options{Scope: snapshot.Cluster})
	check(err)
	file, err := snapfile.NewReader(&b, secret)
	check(err)
	for {
		shard, err := file.Next()
		if err == io.EOF {
			return nil
		}
		check(err)
		for record, err := range shard.All() {
			check(err)
			if strings.HasPrefix(record.Key, prefix) {
				(*fields)[record.Cache+"/"+record.Key] = string(record.Entry.Extensions())
			}
		}
	}
}
