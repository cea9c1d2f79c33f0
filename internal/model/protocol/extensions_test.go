package protocol

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// TestUnknownFields checks that every extensible record keeps optional fields, and
// rejects critical and truncated fields.
func TestUnknownFields(t *testing.T) {
	anyAddr := func(string) error { return nil }
	member := ring.Member{Addr: "a:1", Weight: 1, State: ring.Active}
	for name, roundTrip := range map[string]func(wire.Extensions) (wire.Extensions, error){
		"frame": func(x wire.Extensions) (wire.Extensions, error) {
			var f wire.Frame
			h := wire.Header{Kind: wire.KindReply, Fields: wire.Fields{Clock: 1, Extensions: x}}
			_, err := wire.Parse(wire.AppendFrame(nil, &h, nil, nil), wire.MaxOverhead, &f)
			return f.Fields.Extensions, err
		},
		"entry": func(x wire.Extensions) (wire.Extensions, error) {
			var codec EntryCodec
			r := wire.NewReader(codec.AppendEntry(nil, &Entry{Meta: &Metadata{Extensions: x}}))
			e := codec.ReadEntry(&r)
			return e.Extensions(), r.End()
		},
		"write": func(x wire.Extensions) (wire.Extensions, error) {
			var w Write
			r := wire.NewReader((&Write{Extensions: x}).Append(nil))
			w.Read(&r)
			return w.Extensions, r.End()
		},
		"linearizable entry": func(x wire.Extensions) (wire.Extensions, error) {
			r := wire.NewReader((&LinearEntry{Extensions: x}).Append(nil))
			e := ReadLinearEntry(&r)
			return e.Extensions, r.End()
		},
		"node metadata": func(x wire.Extensions) (wire.Extensions, error) {
			meta := NodeMeta{Member: member, ReplicationFactor: 1, Algorithm: 1, Unknown: string(x)}
			meta, err := DecodeNodeMeta(0, meta.Encode(), anyAddr)
			return wire.Extensions(meta.Unknown), err
		},
		"group": func(x wire.Extensions) (wire.Extensions, error) {
			g := &Group{
				Generation: 1, MinMembers: 1, Lease: time.Second,
				Voters: []Voter{{Member: member}}, Extensions: x,
			}
			g, err := ReadGroup(g.Append(nil), anyAddr)
			return g.Extensions, err
		},
	} {
		t.Run(name, func(t *testing.T) {
			const optional wire.Extensions = "\x7f\x03new\x7e\x00"
			got, err := roundTrip(optional)
			require.NoError(t, err)
			require.Equal(t, optional, got)
			_, err = roundTrip(optional + "\xfd\x00")
			require.ErrorContains(t, err, "unknown critical field 253")
			_, err = roundTrip(optional + "\x7d\x01")
			require.Error(t, err)
		})
	}
}
