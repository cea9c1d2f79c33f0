package protocol

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
)

func TestMembersRoundTrip(t *testing.T) {
	var members []NodeMeta
	for i := range 2000 {
		a := largestNodeMeta()
		a.Addr = fmt.Sprintf("host-%d:7600", i)
		a.Incarnation = uint64(i) << 40
		members = append(members, a)
		if i == 0 || i == 1 || i == 1999 {
			decoded, err := DecodeMembers(EncodeMembers(members), checkAddr)
			require.NoError(t, err)
			require.Equal(t, members, decoded)
		}
	}
	none, err := DecodeMembers(EncodeMembers(nil), checkAddr)
	require.NoError(t, err)
	require.Empty(t, none)
}

func TestDecodeMembersRejectsMalformedInput(t *testing.T) {
	a := largestNodeMeta()
	one := EncodeMembers([]NodeMeta{a})
	for name, b := range map[string][]byte{
		"empty":             {},
		"count too high":    append(wire.AppendUvarint(nil, 2), one[1:]...),
		"count above limit": append(wire.AppendUvarint(nil, maxMembers+1), one[1:]...),
		"2^63":              append(wire.AppendUvarint(nil, 1<<63), one[1:]...),
		"count too low":     append(wire.AppendUvarint(nil, 0), one[1:]...),
		"truncated":         one[:len(one)-1],
		"trailing bytes":    append(append([]byte(nil), one...), 0),
		"malformed member": wire.AppendBytes(
			wire.AppendUint64(wire.AppendUvarint(nil, 1), 7), []byte{nodeMetaVersion},
		),
	} {
		_, err := DecodeMembers(b, checkAddr)
		require.Error(t, err, name)
	}
}

func FuzzDecodeMembers(f *testing.F) {
	a := largestNodeMeta()
	f.Add(EncodeMembers(nil))
	f.Add(EncodeMembers([]NodeMeta{a}))
	f.Add(EncodeMembers([]NodeMeta{a, a}))
	f.Fuzz(func(t *testing.T, b []byte) {
		members, err := DecodeMembers(b, checkAddr)
		if err != nil {
			return
		}
		require.LessOrEqual(t, len(members), len(b)/9)
		decoded, err := DecodeMembers(EncodeMembers(members), checkAddr)
		require.NoError(t, err)
		require.Equal(t, members, decoded)
	})
}
