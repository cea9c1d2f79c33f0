package mux

import (
	"encoding/hex"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// golden returns the concatenated messages in the named files. No test writes
// these files: different bytes need a new protocol version and a new directory.
func golden(t *testing.T, version string, names ...string) (messages []byte) {
	t.Helper()
	for _, name := range names {
		text, err := os.ReadFile("testdata/" + version + "/" + name + ".hex")
		require.NoError(t, err)
		message, err := hex.DecodeString(strings.TrimSpace(string(text)))
		require.NoError(t, err)
		messages = append(messages, message...)
	}
	return messages
}

// version3 makes the handshake messages of l deterministic.
func version3(l *Local) {
	l.MinVersion = 3
	l.MaxVersion = 3
	l.Now = func() time.Time { return time.UnixMicro(0x0006010203040506) }
}

func withoutSecret(l *Local) { l.Secret = "" }
func withBinding(l *Local)   { l.ChannelBinding = []byte("binding") }

// TestGoldenHandshake checks every byte that the two sides exchange in version 3.
func TestGoldenHandshake(t *testing.T) {
	for name, c := range map[string]struct {
		configure      func(*Local)
		admit          error
		client, server string
	}{
		"no secret": {withoutSecret, nil, "client-hello identity", "server-hello accept"},
		"refused":   {withoutSecret, Refuse(RefusedBusy, "full"), "client-hello identity", "server-hello refusal"},
		"channel binding": {withBinding, nil,
			"client-hello-bound client-proof identity", "server-hello-bound server-proof accept"},
	} {
		t.Run(name, func(t *testing.T) {
			var sent conversation
			cn, sn := net.Pipe()
			runHandshake(recorder{cn, &sent.client}, recorder{sn, &sent.server},
				local(1, version3, c.configure), local(2, version3, c.configure),
				PurposeCalls, 2, func(Identity, Purpose) error { return c.admit })
			require.Equal(t, golden(t, "v3", strings.Fields(c.client)...), sent.client)
			require.Equal(t, golden(t, "v3", strings.Fields(c.server)...), sent.server)
		})
	}
	t.Run("inner TLS", func(t *testing.T) {
		sent := record(t, local(1, version3), local(2, version3, func(l *Local) { l.BindingUnavailable = true }))
		const tlsHandshakeRecord = 22
		for name, got := range map[string][]byte{
			"client-hello-secret": sent.client, "server-hello-unavailable": sent.server,
		} {
			want := slices.Concat(golden(t, "v3", name), []byte{tlsHandshakeRecord})
			require.Equal(t, want, got[:len(want)])
		}
	})
}
