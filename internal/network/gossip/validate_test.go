package gossip

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

const testName = "00000000000000aa"

func aliveMessage(name string, ip net.IP, port int, meta string) []byte {
	return encode(kindAlive, "Incarnation", 1, "Node", name, "Addr", ip, "Port", port,
		"Meta", []byte(meta), "Vsn", []byte{1, 5, 5, 0, 0, 0})
}

// compound encodes messages as one compound message.
func compound(messages ...[]byte) []byte {
	b := []byte{kindCompound, byte(len(messages))}
	for _, m := range messages {
		b = binary.BigEndian.AppendUint16(b, uint16(len(m)))
	}
	return append(b, bytes.Join(messages, nil)...)
}

func withCRC(b []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{kindCRC}, crc32.ChecksumIEEE(b)), b...)
}

func TestValidatePacket(t *testing.T) {
	ping := encode(kindPing, "SeqNo", 300, "Node", testName)
	dead := encode(kindDead, "Incarnation", 9, "Node", testName, "From", testName)
	for name, c := range map[string]struct {
		packet []byte
		kinds  []byte // expected message types, or nil if the packet is invalid
	}{
		"ping":                        {ping, []byte{kindPing}},
		"injected ack":                {ackPacket(77), []byte{kindAck}},
		"with a checksum":             {withCRC(ping), []byte{kindPing}},
		"two":                         {compound(ping, dead), []byte{kindPing, kindDead}},
		"two with a checksum":         {withCRC(compound(ping, dead)), []byte{kindPing, kindDead}},
		"empty compound":              {compound(), []byte{}},
		"empty":                       {nil, nil},
		"wrong checksum":              {append(withCRC(ping), 0), nil},
		"truncated checksum":          {[]byte{kindCRC, 0, 0, 0}, nil},
		"two checksums":               {withCRC(withCRC(ping)), nil},
		"truncated":                   {ping[:len(ping)-1], nil},
		"too long":                    {append(bytes.Clone(ping), 0xc0), nil},
		"compound in a compound":      {compound(compound(ping)), nil},
		"truncated compound":          {compound(ping)[:20], nil},
		"compound too long":           {append(compound(ping), 0), nil},
		"compound without sizes":      {[]byte{kindCompound, 200, 0, 0}, nil},
		"compound without count":      {[]byte{kindCompound}, nil},
		"empty part":                  {compound(nil), nil},
		"state exchange":              {encode(kindPushPull, "Nodes", 0), nil},
		"user message":                {[]byte{8, 1, 2, 3}, nil},
		"compressed":                  {encode(9, "Algo", 0, "Buf", []byte("x")), nil},
		"compressed in a compound":    {compound(encode(9, "Algo", 0, "Buf", []byte("x"))), nil},
		"compressed with a checksum":  {withCRC(encode(9, "Algo", 0, "Buf", []byte("x"))), nil},
		"encrypted":                   {[]byte{10, 0, 0, 0, 1, 0}, nil},
		"label":                       {[]byte{244, 1, 'x', kindPing, 0x80}, nil},
		"nested array":                {[]byte{kindPing, 0x81, 0xa1, 'x', 0x91, 0x01}, []byte{kindPing}},
		"nested map":                  {[]byte{kindPing, 0x81, 0xa1, 'x', 0x81, 0xa1, 'y', 0x01}, []byte{kindPing}},
		"float":                       {[]byte{kindPing, 0x81, 0xa1, 'x', 0xca, 0, 0, 0, 0}, []byte{kindPing}},
		"nested too deeply":           {[]byte("\x00\x81\xa1x" + strings.Repeat("\x91", maxDepth+1) + "\x01"), nil},
		"truncated array":             {[]byte("\x00\x81\xa1x\x92\x01"), nil},
		"array in a known field":      {[]byte("\x00\x81\xa4Node\x91\x01"), nil},
		"key is not UTF-8":            {encode(kindPing, "\xff", 1), nil},
		"extension":                   {[]byte{kindPing, 0x81, 0xa1, 'x', 0xd4, 1, 1}, nil},
		"numeric key":                 {[]byte{kindPing, 0x81, 0x01, 0x01}, nil},
		"no map":                      {[]byte{kindPing, 0x93, 1, 2, 3}, nil},
		"nil":                         {[]byte{kindPing, 0xc0}, nil},
		"string length exceeds input": {[]byte{kindPing, 0x81, 0xdb, 0xff, 0xff, 0xff, 0xff, 'x'}, nil},
		"map size exceeds input":      {[]byte{kindPing, 0xde, 0xff, 0xff}, nil},
		"too large":                   {make([]byte, MaxPacket+1), nil},
	} {
		t.Run(name, func(t *testing.T) {
			kinds := []byte{}
			err := validatePacket(c.packet, func(m message) { kinds = append(kinds, m.kind) })
			if c.kinds == nil {
				require.ErrorIs(t, err, errMalformed)
				return
			}
			require.NoError(t, err)
			require.Equal(t, c.kinds, kinds)
		})
	}
	var got message
	require.NoError(t, validatePacket(dead, func(m message) { got = m }))
	require.True(t, got.left)
	require.EqualValues(t, 9, got.incarnation)
	require.Equal(t, testName, string(got.node))
	require.NoError(t, validatePacket(ackPacket(1<<31+5), func(m message) { got = m }))
	require.EqualValues(t, uint32(1<<31+5), got.seq)
}

func TestValidateStream(t *testing.T) {
	state := encode(0, "Name", testName, "State", 3)[1:]
	header := func(nodes, user int) []byte {
		return encode(kindPushPull, "Nodes", nodes, "UserStateLen", user, "Join", true)
	}
	left := 0
	visit := func(m message) {
		if m.left && string(m.node) == testName {
			left++
		}
	}
	require.NoError(t, validateStream(append(append(header(2, 0), state...), state...), visit))
	require.Equal(t, 2, left)
	require.NoError(t, validateStream(encode(kindError, "Error", "no"), nil))
	for name, b := range map[string][]byte{
		"empty":                      nil,
		"fewer states than declared": append(header(2, 0), state...),
		"more states than declared":  append(append(header(1, 0), state...), state...),
		"a million states":           header(1<<20, 0),
		"minus one state":            append([]byte{kindPushPull, 0x81, 0xa5}, "Nodes\xff"...),
		"user state":                 header(0, 1),
		"user message":               encode(8, "UserMsgLen", 1<<24),
		"compressed":                 encode(9, "Algo", 0, "Buf", []byte("x")),
		"encrypted":                  {10, 0, 0, 0, 1, 0},
		"label":                      {244, 1, 'x'},
		"suspicion":                  encode(kindSuspect, "Node", testName),
		"too large":                  make([]byte, MaxStream+1),
	} {
		require.ErrorIs(t, validateStream(b, nil), errMalformed, name)
	}
}

// TestVersionLength puts the field Vsn in a ping, where memberlist ignores it. All
// message types share the check.
func TestVersionLength(t *testing.T) {
	for length := range 8 {
		var want error
		if length < 6 {
			want = errMalformed
		}
		ping := encode(kindPing, "SeqNo", 1, "Vsn", make([]byte, length))
		require.ErrorIs(t, validatePacket(ping, nil), want, "length %d", length)
		require.ErrorIs(t, validateStream(ping, nil), want, "length %d", length)
	}
}

// TestStreamIsBounded checks that a forged length causes no large allocation,
// and that Read returns no data from an incomplete or invalid message.
func TestStreamIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &Gossip{table: newTable(testName, newTiming(time.Second, time.Minute))}
		for _, c := range []struct {
			sent string
			want error
		}{
			{"\xff\xff\xff\xffxyz", errMalformed},
			{"\x00\x00\x00\x02" + "\x06\x81", errMalformed},
			{"\x00\x00\x00\x09" + "\x06", io.EOF},
		} {
			a, b := net.Pipe()
			s, ok := g.transportForTest().streams.add(g, b, "", false)
			require.True(t, ok)
			go func() {
				a.Write([]byte(c.sent))
				a.Close()
			}()
			n, err := s.Read(make([]byte, 10))
			require.Zero(t, n)
			require.ErrorIs(t, err, c.want)
			s.Close()
		}
	})
}

func (g *Gossip) transportForTest() *transport { return newTransport(g) }

// TestForgedMembersAreRejected checks that forged messages from an
// authenticated peer do not change the member list.
func TestForgedMembersAreRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		all := n.cluster(3)
		forger := Peer{Name: all[1].name, Addr: all[1].addr}
		for _, b := range [][]byte{
			aliveMessage("no hex", dummyIP, 1, "x:1|"),
			aliveMessage("127.0.0.1", dummyIP, 1, "x:1|"),
			// Memberlist would never correct this wrong address.
			aliveMessage(testName, net.IPv4(10, 0, 0, 1).To4(), 1, "x:1|"),
			aliveMessage(testName, net.IPv4(127, 0, 0, 1).To16(), 1, "x:1|"),
			aliveMessage(testName, dummyIP, 2, "x:1|"),
			aliveMessage(testName, nil, 1, "x:1|"),
			aliveMessage(testName, dummyIP, 1, "no address"),
			aliveMessage(testName, dummyIP, 1, "x:1|"+string(make([]byte, MaxMeta))),
			// This message impersonates the receiver.
			aliveMessage(all[0].name, net.IPv4(10, 0, 0, 1).To4(), 7, "other"),
			encode(kindDead, "Incarnation", 1, "Node", all[0].name, "From", forger.Name),
			encode(kindSuspect, "Incarnation", 1, "Node", all[2].name, "From", forger.Name),
			encode(kindPing, "SeqNo", 1, "Node", all[0].name),
			encode(kindPing, "SeqNo", 1, "Node", all[0].name, "SourceNode", "nobody"),
			encode(kindPing, "SeqNo", 1, "Node", all[0].name, "SourceNode", all[0].name),
			indirectPing("", ""),
			indirectPing(all[0].name, all[0].name),
			indirectPing(testName, all[2].name),
			encode(kindAck, "SeqNo", 1, "Payload", []byte{1, 2, 3}),
			encode(kindNack, "SeqNo", 1),
		} {
			all[0].Packet(forger, b)
			synctest.Wait()
		}
		n.requireStable(5*time.Second, all)
		for _, m := range all[0].Members() {
			require.NotEqual(t, "other", string(m.Meta))
		}
	})
}

func TestConfigValidation(t *testing.T) {
	_, err := Start(Config{Name: "x", Interval: time.Second})
	for _, field := range []string{"Name", "Meta", "ParseAddr", "Link", "Timeout"} {
		require.ErrorContains(t, err, field)
	}
	_, err = Start(Config{
		Name: testName, Link: blackholeLink{}, ParseAddr: parseTestAddr,
		Meta: func() []byte { return make([]byte, MaxMeta+1) },
	})
	require.ErrorIs(t, err, ErrMeta)
}

func TestLogger(t *testing.T) {
	var out bytes.Buffer
	text := slog.NewTextHandler(&out, &slog.HandlerOptions{
		Level: slog.LevelDebug,
		ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
			if a.Key == slog.TimeKey {
				return slog.Attr{}
			}
			return a
		},
	})
	l := newLogger(slog.New(text))
	l.Printf("[DEBUG] memberlist: one %d", 1)
	l.Printf("[INFO] memberlist: two")
	l.Printf("five [x] six")
	refused := &net.OpError{
		Op:   "write",
		Net:  "tcp",
		Addr: logAddr("0123"),
		Err:  errors.New("dial tcp 10.0.0.2:7600: connection refused"),
	}
	l.Printf("[ERR] memberlist: Failed to send UDP ping: %s", refused)
	l.Printf("[ERR] memberlist: Failed to send gossip to %s: %s", dummyAddr, refused)
	require.Equal(t, `level=DEBUG msg="gossip: one 1"
level=DEBUG msg="gossip: two"
level=DEBUG msg="gossip: five [x] six"
level=DEBUG msg="gossip: Failed to send ping: 0123: dial tcp 10.0.0.2:7600: connection refused"
level=DEBUG msg="gossip: Failed to send gossip: 0123: dial tcp 10.0.0.2:7600: connection refused"
`, out.String())
	newLogger(nil).Print("nothing")
}

// FuzzPacket checks that no packet that passes validation makes memberlist
// panic.
func FuzzPacket(f *testing.F) {
	g := startFuzzTarget(f)
	ping := encode(
		kindPing,
		"SeqNo",
		300,
		"Node",
		testName,
		"SourceAddr",
		dummyIP,
		"SourcePort",
		1,
		"SourceNode",
		testName,
	)
	f.Add(ping)
	f.Add(withAddedField(ping))
	f.Add(withCRC(compound(ping, aliveMessage(testName, dummyIP, 1, "x:1|"))))
	f.Add(encode(kindDead, "Incarnation", 9, "Node", testName, "From", testName))
	f.Add(encode(kindSuspect, "Incarnation", 9, "Node", testName, "From", testName))
	f.Add(indirectPing(testName, testName))
	f.Add(ackPacket(1))
	f.Add(encode(kindNack, "SeqNo", 1))
	f.Add(encode(9, "Algo", 0, "Buf", []byte("x")))
	f.Fuzz(func(t *testing.T, b []byte) {
		g.Packet(Peer{Name: testName, Addr: "x:1"}, b)
		for len(g.inbox) > 0 {
			time.Sleep(10 * time.Microsecond)
		}
		g.transport.injectAck(0) // Wait until memberlist has handled the packet.
		g.transport.injectAck(0)
		require.NotEmpty(t, g.Members())
	})
}

// FuzzStream checks that no stream message that passes validation makes
// memberlist panic.
func FuzzStream(f *testing.F) {
	g := startFuzzTarget(f)
	state := encode(0, "Name", testName, "Addr", dummyIP, "Port", 1, "Meta", []byte("x:1|"),
		"Incarnation", 1, "State", 0, "Vsn", []byte{1, 5, 5, 0, 0, 0})[1:]
	f.Add(append(encode(kindPushPull, "Nodes", 1, "UserStateLen", 0, "Join", true), state...))
	f.Add(encode(kindPing, "SeqNo", 1, "Node", "00000000000000ff"))
	f.Add(encode(kindError, "Error", "no"))
	f.Add([]byte{244, 1, 'x'})
	f.Fuzz(func(t *testing.T, b []byte) {
		client, remote := net.Pipe()
		g.Stream(remote)
		defer client.Close()
		client.SetDeadline(time.Now().Add(time.Second))
		client.Write(binary.BigEndian.AppendUint32(nil, uint32(len(b))))
		client.Write(b)
		io.Copy(io.Discard, client)
		require.NotEmpty(t, g.Members())
	})
}

// startFuzzTarget starts a member that cannot reach any other member.
func startFuzzTarget(f *testing.F) *Gossip {
	g, err := Start(Config{
		Name: "00000000000000ff", Link: discardLink{}, ParseAddr: parseTestAddr,
		Meta:     func() []byte { return []byte("self:1|") },
		Interval: time.Second, Timeout: 5 * time.Second,
	})
	require.NoError(f, err)
	f.Cleanup(g.Close)
	return g
}

type discardLink struct{}

func (discardLink) Send(Peer, []byte) error                      { return nil }
func (discardLink) Open(context.Context, Peer) (net.Conn, error) { return nil, errConnRefused }
