package gossip

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/stretchr/testify/require"
)

// The golden messages are sent by testName.
const (
	goldenReceiver = "0000000000000001" // first member of a test network
	goldenTarget   = "00000000000000bb" // target of indirect pings
)

func golden(t *testing.T, name string) []byte {
	t.Helper()
	text, err := os.ReadFile("testdata/v3/messages.txt")
	require.NoError(t, err)
	_, rest, ok := strings.Cut(string(text), "\n"+name+" ")
	require.True(t, ok, "no golden message %q", name)
	b, err := hex.DecodeString(strings.Fields(rest)[0])
	require.NoError(t, err)
	return b
}

// withAddedField inserts the field "New": {"k": [1.0, "v"]} into a message. It
// returns a packet with a checksum unchanged.
func withAddedField(b []byte) []byte {
	if b[0] == kindCRC {
		return b
	}
	const field = "\xa3New\x81\xa1k\xdc\x00\x02\xca\x3f\x80\x00\x00\xa1v"
	return slices.Concat([]byte{b[0], b[1] + 1}, []byte(field), b[2:])
}

// A captureLink collects the messages that a member sends.
type captureLink struct {
	discardLink
	sent chan message
}

func (l captureLink) Send(_ Peer, b []byte) error {
	return validatePacket(b, func(m message) { l.sent <- m })
}

func TestGoldenBuiltMessages(t *testing.T) {
	require.Equal(t, golden(t, "built-ping"), pingPacket(7, goldenReceiver, testName))
	require.Equal(t, golden(t, "built-indirect-ping"), indirectPingPacket(7, goldenTarget, testName))
	require.Equal(t, golden(t, "built-suspect"), suspectPacket(7, goldenReceiver, testName))
	require.Equal(t, golden(t, "built-ack"), ackPacket(1))
}

// TestGoldenPackets checks that the linked memberlist acts on the golden packets,
// with and without an added field.
func TestGoldenPackets(t *testing.T) {
	ack := func(m message) bool { return m.kind == kindAck && m.seq == 7 }
	refuted := func(m message) bool { return m.alive && m.incarnation == 8 }
	for packets, isResponse := range map[string]func(message) bool{
		"ping":                          ack,
		"built-ping":                    ack,
		"compound-with-checksum":        ack,
		"indirect-ping ack":             ack,
		"built-indirect-ping built-ack": ack,
		"alive suspect":                 refuted,
		"alive built-suspect":           refuted,
		"alive dead":                    refuted,
		"indirect-ping nack":            func(m message) bool { return m.kind == kindNack && m.seq == 7 },
		"alive leave ping":              func(m message) bool { return m.left && string(m.node) == testName },
	} {
		for _, edit := range []func([]byte) []byte{bytes.Clone, withAddedField} {
			synctest.Test(t, func(t *testing.T) {
				link := captureLink{sent: make(chan message, 1000)}
				p := newNetwork(t).add(func(c *Config) { c.Link = link })
				for name := range strings.FieldsSeq(packets) {
					p.Packet(Peer{Name: testName, Addr: "[::1]:7600"}, edit(golden(t, name)))
					synctest.Wait()
				}
				time.Sleep(2 * p.timing.interval)
				for len(link.sent) > 0 {
					if isResponse(<-link.sent) {
						return
					}
				}
				t.Errorf("no response to %q", packets)
			})
		}
	}
}

func TestGoldenStreams(t *testing.T) {
	for _, edit := range []func([]byte) []byte{bytes.Clone, withAddedField} {
		synctest.Test(t, func(t *testing.T) {
			p := newNetwork(t).add()
			for name, want := range map[string]byte{"ping": kindAck, "push-pull": kindPushPull} {
				conn, remote := net.Pipe()
				p.Stream(remote)
				b := edit(golden(t, name))
				_, err := conn.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(b))), b...))
				require.NoError(t, err)
				response, err := readMessage(conn)
				require.NoError(t, err)
				require.Equal(t, want, response[0])
			}
			require.Equal(t, []string{goldenReceiver, testName}, p.list())
			require.EqualValues(t, 5, p.Gossip.list.ProtocolVersion())
		})
	}
}

func TestIncompatibleMemberlistIsLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		logger := slog.New(slog.NewTextHandler(&out, nil))
		p := newNetwork(t).cluster(2, func(c *Config) { c.Logger = logger })[0]
		warnings := func() int { return strings.Count(out.String(), "incompatible memberlist version") }
		require.Zero(t, warnings())

		unknown := encode(99)
		for range 3 {
			p.transport.WriteToAddress(unknown, memberlist.Address{Name: testName})
		}
		require.Equal(t, 1, warnings())

		time.Sleep(time.Minute)
		s := &stream{g: p.Gossip, inbound: true}
		s.Write(unknown)
		require.Equal(t, 2, warnings())
	})
}
