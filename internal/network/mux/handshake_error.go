package mux

import (
	"fmt"
	"strconv"
	"strings"
)

// HandshakeCode is the reason a handshake failed. The values are part of the
// wire protocol and must not change.
type HandshakeCode uint8

// Handshake failure codes.
const (
	Broken             HandshakeCode = 0  // I/O error or timeout; never sent
	RefusedSecret      HandshakeCode = 1  // wrong secret, or only one side has one
	RefusedVersion     HandshakeCode = 2  // no common protocol version
	RefusedCluster     HandshakeCode = 3  // cluster names differ
	RefusedShards      HandshakeCode = 4  // shard counts differ
	RefusedIncarnation HandshakeCode = 5  // unexpected incarnation; see HandshakeError.Peer
	RefusedSelf        HandshakeCode = 6  // both ends are the same process
	RefusedBusy        HandshakeCode = 7  // too many connections
	RefusedLeaving     HandshakeCode = 8  // the node is shutting down
	RefusedMalformed   HandshakeCode = 9  // invalid handshake message
	RefusedPurpose     HandshakeCode = 10 // unsupported connection purpose
	RefusedOther       HandshakeCode = 11 // see HandshakeError.Text
	RefusedChannel     HandshakeCode = 12 // TLS is not end-to-end
)

// String returns a human-readable description of c.
func (c HandshakeCode) String() string {
	names := [...]string{
		Broken:             "connection failed",
		RefusedSecret:      "secret mismatch",
		RefusedVersion:     "no common version",
		RefusedCluster:     "cluster mismatch",
		RefusedShards:      "shard count mismatch",
		RefusedIncarnation: "incarnation mismatch",
		RefusedSelf:        "connected to self",
		RefusedBusy:        "busy",
		RefusedLeaving:     "leaving",
		RefusedMalformed:   "malformed handshake",
		RefusedPurpose:     "unsupported purpose",
		RefusedOther:       "refused",
		RefusedChannel:     "TLS is not end-to-end",
	}
	if int(c) < len(names) {
		return names[c]
	}
	return "code " + strconv.Itoa(int(c))
}

// HandshakeError describes a failed handshake.
type HandshakeError struct {
	Code   HandshakeCode
	Text   string   // human-readable details
	Remote bool     // whether the peer, rather than this side, refused
	Peer   Identity // identity claimed by the peer; may be partial or unverified
	Err    error    // underlying error, if Code is Broken
}

func (e *HandshakeError) Error() string {
	var b strings.Builder
	b.WriteString("peercache: handshake: ")
	if e.Remote {
		b.WriteString("refused by peer: ")
	}
	b.WriteString(e.Code.String())
	if e.Text != "" {
		b.WriteString(": ")
		b.WriteString(e.Text)
	}
	if e.Err != nil {
		fmt.Fprintf(&b, ": %v", e.Err)
	}
	return b.String()
}

// Unwrap returns e.Err.
func (e *HandshakeError) Unwrap() error { return e.Err }

// Refuse returns an error that rejects a connection when the admit function of
// [ServerHandshake] returns it. The client receives code and text.
func Refuse(code HandshakeCode, text string) error {
	return &HandshakeError{Code: code, Text: text}
}

// printable replaces the non-printable characters in s with '?', so that text
// from the network is safe to log.
func printable(s string) string {
	return strings.Map(func(r rune) rune {
		if strconv.IsPrint(r) {
			return r
		}
		return '?'
	}, s)
}
