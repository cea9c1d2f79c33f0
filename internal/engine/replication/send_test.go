package replication

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// A large request can still be in the send queue after its caller has returned,
// so a borrowed value must be copied. Otherwise the last value is not copied.
func TestRequestCopiesBorrowedValue(t *testing.T) {
	ns := &store.Namespace{Name: "users"}
	first := &Write{Key: "a", OpID: 1, Value: []byte("first")}
	last := &Write{Key: "b", OpID: 3, Value: []byte("last")}
	want := last.Append(first.Append(protocol.AppendWrites(nil, ns.Name, 99, 2)))

	req := newWriteRequest(ns, []*Write{first, last}, 99)
	require.Equal(t, want, slices.Concat(req.Body, req.Tail))
	require.Same(t, &last.Value[0], &req.Tail[0])

	last.Borrowed = true
	req = newWriteRequest(ns, []*Write{first, last}, 99)
	clear(last.Value)
	require.Equal(t, want, slices.Concat(req.Body, req.Tail))
}
