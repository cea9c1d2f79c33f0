package mux

import (
	"bytes"
	"crypto/hmac"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// defaultVersion is the protocol version of a Local that sets no range. Versions
// 1 and 2 have a different handshake, and share only the start of the hello
// message and the refusal with this one.
const defaultVersion = 4

// Local is the local side's configuration for a handshake.
type Local struct {
	Self Identity
	// MinVersion and MaxVersion are the range of supported protocol versions.
	// Both default to 4. The handshake selects the highest version that
	// both sides support.
	MinVersion, MaxVersion uint16
	// Secret is the shared secret with which this side authenticates itself.
	// The peer must authenticate with Secret or one of AcceptSecrets. If Secret
	// is empty, authentication is disabled and AcceptSecrets is ignored. The
	// handshake fails if only one side has a Secret.
	Secret        string
	AcceptSecrets []string
	// ChannelBinding is a value known only to the two ends of the underlying
	// secure channel, such as the TLS exporter value (RFC 9266). If Secret is
	// set, both sides must have the same binding; a mismatch indicates a man in
	// the middle. An empty binding means that the channel is not secure. In
	// that case, if Secret is set, the handshake starts inner TLS, which
	// protects all traffic after the hello messages.
	ChannelBinding []byte
	// BindingUnavailable means that the channel may use TLS, but this side
	// cannot obtain its binding. If Secret is set, both sides then treat the
	// channel as insecure and start inner TLS.
	BindingUnavailable bool
	// Certificate returns the accepting side's certificate for inner TLS. It
	// defaults to [NewCertificate], which generates a key on every call.
	Certificate func() (*tls.Certificate, error)
	// Now returns the wall-clock time. It defaults to time.Now.
	Now func() time.Time
	// OnProgress, if not nil, is called on the dialing side after each round
	// trip except the last.
	OnProgress func()
}

// Session is the result of a successful handshake.
type Session struct {
	Peer    Identity
	Purpose Purpose
	Version uint16
	// ClockOffset is the peer's wall clock minus the local one, estimated from
	// four timestamps as in NTP. Its error is at most half of RTT.
	ClockOffset time.Duration
	RTT         time.Duration
	// Conn is the connection to use after the handshake. It is either the
	// original connection or an encrypting wrapper around it.
	Conn net.Conn
}

// ClientHandshake performs the dialing side of the handshake on nc. If expect
// is not 0, the server must have that incarnation. The handshake must finish by
// deadline, unless deadline is the zero time. On success, the deadline is
// cleared, no bytes past the handshake have been read, and the caller continues
// on Session.Conn. On failure, the error is a [*HandshakeError] and the caller
// must close nc.
//
// The client authenticates first, so an unauthenticated peer never receives a
// value derived from the server's secret. Neither side sends its identity until
// the other side has authenticated. The handshake takes two round trips without
// a secret, three with a channel binding, and four with inner TLS.
func ClientHandshake(
	nc net.Conn, deadline time.Time, local Local, purpose Purpose, expect uint64,
) (*Session, error) {
	s, err := newHandshake(nc, deadline, local)
	if err == nil {
		var session *Session
		if session, err = s.runClient(purpose, expect); err == nil {
			if err = s.clearDeadline(); err == nil {
				return session, nil
			}
		}
	}
	return nil, err
}

// ServerHandshake performs the accepting side of the handshake. See
// [ClientHandshake].
//
// If admit is not nil, it is called after the client has authenticated and
// decides whether to accept the connection. An error created by [Refuse]
// reaches the client with its code; any other error is sent as text. If a
// secret is configured, the server does not reveal its identity until the
// client has authenticated.
func ServerHandshake(
	nc net.Conn, deadline time.Time, local Local, admit func(peer Identity, purpose Purpose) error,
) (*Session, error) {
	s, err := newHandshake(nc, deadline, local)
	if err == nil {
		var session *Session
		if session, err = s.runServer(admit); err == nil {
			if err = s.clearDeadline(); err == nil {
				return session, nil
			}
		}
	}
	return nil, err
}

// handshake is one side's state during a handshake.
type handshake struct {
	nc         net.Conn // replaced when inner TLS starts
	local      Local
	peer       Identity // set once the peer is authenticated
	transcript digest   // digest of both hello messages and the channel binding
	// authenticated is set once the peer's proof has been accepted, or after the
	// hello messages if no secret is configured.
	authenticated bool
}

func newHandshake(nc net.Conn, deadline time.Time, local Local) (*handshake, *HandshakeError) {
	if local.MaxVersion == 0 {
		local.MinVersion = defaultVersion
		local.MaxVersion = defaultVersion
	}
	if local.Now == nil {
		local.Now = time.Now
	}
	if local.Certificate == nil {
		local.Certificate = NewCertificate
	}
	if local.OnProgress == nil {
		local.OnProgress = func() {}
	}
	if id := &local.Self; max(len(id.Cluster), len(id.Name)) > maxIdentity || len(id.Addr) > maxAddr {
		text := fmt.Sprintf("cluster and node names are limited to %d bytes and the address to %d",
			maxIdentity, maxAddr)
		return nil, &HandshakeError{Code: RefusedOther, Text: text}
	}
	if err := nc.SetDeadline(deadline); err != nil {
		return nil, &HandshakeError{Code: Broken, Err: err}
	}
	return &handshake{nc: nc, local: local}, nil
}

// clearDeadline removes the handshake deadline from the connection.
func (s *handshake) clearDeadline() *HandshakeError {
	if err := s.nc.SetDeadline(time.Time{}); err != nil {
		return s.withPeer(&HandshakeError{Code: Broken, Err: err})
	}
	return nil
}

// withPeer sets err.Peer to the peer's identity unless it is already set.
func (s *handshake) withPeer(err *HandshakeError) *HandshakeError {
	if err != nil && err.Peer == (Identity{}) {
		err.Peer = s.peer
	}
	return err
}

// fail returns a handshake error without notifying the peer.
func (s *handshake) fail(code HandshakeCode, text string) *HandshakeError {
	return s.withPeer(&HandshakeError{Code: code, Text: text})
}

// refuse sends the peer a refusal containing remoteText and returns a handshake
// error containing localText. If the peer has authenticated, the refusal
// includes this side's identity.
func (s *handshake) refuse(code HandshakeCode, localText, remoteText string) *HandshakeError {
	var self Identity
	if s.authenticated {
		self = s.local.Self
	}
	_ = sendMessage(s.nc, msgRefusal, appendRefusal(nil, code, remoteText, &self))
	return s.fail(code, localText)
}

// setTranscript records the digest that the proofs cover. The server's hello
// contains the negotiated version.
func (s *handshake) setTranscript(clientHello, serverHello, binding []byte) {
	s.transcript = newDigest([]byte(proofDomain), clientHello, serverHello, binding)
}

// authenticate exchanges proofs of the secret, if one is configured. It first
// starts inner TLS unless both sides have a channel binding. The proofs cover
// the binding, so they show that the TLS session ends at a holder of the secret,
// and later messages need no protection other than TLS.
func (s *handshake) authenticate(role string, remote *hello, clientHello, serverHello []byte) *HandshakeError {
	if s.local.Secret == "" {
		s.authenticated = true
		return nil
	}
	binding := s.local.ChannelBinding
	if len(binding) == 0 || s.bindingUnavailable(remote) {
		conn, err := startTLS(s.nc, role, s.local.Certificate)
		if err == nil {
			binding, err = ChannelBinding(conn.session.ConnectionState())
		}
		if err != nil {
			return &HandshakeError{Code: Broken, Err: err}
		}
		s.nc = conn
		if role == roleClient {
			s.local.OnProgress()
		}
	}
	s.setTranscript(clientHello, serverHello, binding)
	if role == roleServer {
		if err := s.readProof(roleClient); err != nil {
			return err
		}
		return s.sendProof(roleServer)
	}
	if err := s.sendProof(roleClient); err != nil {
		return err
	}
	if err := s.readProof(roleServer); err != nil {
		return err
	}
	s.local.OnProgress()
	return nil
}

// sendProof sends the proof of this side, which has the given role.
func (s *handshake) sendProof(role string) *HandshakeError {
	return sendMessage(s.nc, msgProof, wire.AppendBytes(nil, computeMAC(s.local.Secret, role, s.transcript)))
}

// readProof reads and verifies the proof of the peer, which has the given role.
func (s *handshake) readProof(role string) *HandshakeError {
	body, failed := s.read(msgProof)
	if failed != nil {
		return failed
	}
	mac, err := parseProof(body)
	if err != nil {
		return s.fail(RefusedMalformed, err.Error())
	}
	for _, secret := range append([]string{s.local.Secret}, s.local.AcceptSecrets...) {
		if secret != "" && hmac.Equal(mac, computeMAC(secret, role, s.transcript)) {
			s.authenticated = true
		}
	}
	if !s.authenticated {
		return s.refuse(RefusedSecret,
			"peer did not authenticate with an accepted secret",
			"peer does not accept this node's secret")
	}
	return nil
}

// hello builds this side's hello message.
func (s *handshake) hello() hello {
	l := &s.local
	return hello{
		min:                l.MinVersion,
		max:                l.MaxVersion,
		hasSecret:          l.Secret != "",
		bindingUnavailable: l.BindingUnavailable,
		channel:            channelDigest(l.ChannelBinding),
	}
}

// bindingUnavailable reports whether either side cannot obtain the binding of
// the underlying channel.
func (s *handshake) bindingUnavailable(remote *hello) bool {
	return s.local.BindingUnavailable || remote.bindingUnavailable
}

// read reads the next handshake message, which must be of the wanted kind.
//
// If a secret is configured and the peer sends an unauthenticated refusal, read
// trusts the refusal only if its reason can occur before authentication.
// Otherwise an attacker could forge a refusal claiming that a member has
// restarted.
func (s *handshake) read(want byte) (body []byte, failed *HandshakeError) {
	body, failed = readMessage(s.nc, want)
	if failed == nil || !failed.Remote || s.authenticated || s.local.Secret == "" {
		return body, s.withPeer(failed)
	}
	failed.Peer = Identity{}
	switch failed.Code {
	case RefusedSecret, RefusedVersion, RefusedMalformed, RefusedPurpose, RefusedChannel:
		return nil, failed
	default:
		return nil, s.fail(RefusedMalformed, "unauthenticated refusal: "+failed.Text)
	}
}

// nowMicros returns the wall-clock time in Unix microseconds.
func (s *handshake) nowMicros() uint64 { return uint64(s.local.Now().UnixMicro()) }

// commonVersion returns the highest version in [low, high] that this side
// supports, or 0 if there is none.
func (s *handshake) commonVersion(low, high uint16) uint16 {
	v := min(high, s.local.MaxVersion)
	if v < low || v < s.local.MinVersion {
		return 0
	}
	return v
}

// checkSecrets refuses the connection if only one side has a secret.
func (s *handshake) checkSecrets(h *hello) *HandshakeError {
	const (
		onlyPeer  = "peer has a secret but this node does not"
		onlyLocal = "this node has a secret but the peer does not"
	)
	switch {
	case h.hasSecret && s.local.Secret == "":
		return s.refuse(RefusedSecret, onlyPeer, onlyLocal)
	case !h.hasSecret && s.local.Secret != "":
		return s.refuse(RefusedSecret, onlyLocal, onlyPeer)
	}
	return nil
}

// channelDigest hashes a channel binding for inclusion in the hello message,
// so that a TLS-terminating proxy is not reported as a wrong secret. It returns
// nil for an empty binding.
func channelDigest(channel []byte) []byte {
	if len(channel) == 0 {
		return nil
	}
	sign := newDigest([]byte(proofDomain), []byte("channel"), channel)
	return sign[:]
}

// checkChannel refuses the connection if a secret is configured and the two
// sides' channel bindings differ.
func (s *handshake) checkChannel(h *hello) *HandshakeError {
	const (
		onlyPeer  = "peer uses TLS but this node does not"
		onlyLocal = "this node uses TLS but the peer does not"
	)
	own := channelDigest(s.local.ChannelBinding)
	switch {
	case s.local.Secret == "" || bytes.Equal(own, h.channel):
		return nil
	case s.bindingUnavailable(h):
		return nil // inner TLS does not rely on the channel
	case len(own) == 0:
		return s.refuse(RefusedChannel, onlyPeer, onlyLocal)
	case len(h.channel) == 0:
		return s.refuse(RefusedChannel, onlyLocal, onlyPeer)
	default:
		const text = "TLS is terminated by a proxy or attacker between the nodes"
		return s.refuse(RefusedChannel, text, text)
	}
}

// A mismatch describes why two nodes must not connect to each other.
type mismatch struct {
	code                  HandshakeCode
	localText, remoteText string // error text for this side and for the peer
}

// checkIdentity checks that the peer's identity is compatible with the local
// identity. The expected argument is the incarnation that this side expects the
// peer to have. The remote argument is the incarnation that the peer expects
// this side to have. Zero matches any incarnation.
func (s *handshake) checkIdentity(purpose Purpose, expected, remote uint64) *mismatch {
	self := &s.local.Self
	peer := &s.peer
	switch {
	case peer.Cluster != self.Cluster:
		const format = "peer is in cluster %q, this node is in %q"
		return &mismatch{RefusedCluster,
			fmt.Sprintf(format, printable(peer.Cluster), self.Cluster),
			fmt.Sprintf(format, self.Cluster, peer.Cluster)}
	case peer.Shards != self.Shards:
		const format = "peer has %d shards, this node has %d"
		return &mismatch{RefusedShards,
			fmt.Sprintf(format, peer.Shards, self.Shards),
			fmt.Sprintf(format, self.Shards, peer.Shards)}
	case peer.Incarnation == self.Incarnation && purpose != PurposeProbe:
		const text = "both ends are the same process"
		return &mismatch{RefusedSelf, text, text}
	case expected != 0 && peer.Incarnation != expected:
		return &mismatch{RefusedIncarnation,
			fmt.Sprintf("peer has incarnation %016x, expected %016x", peer.Incarnation, expected),
			fmt.Sprintf("peer %016x expected this node to be %016x", self.Incarnation, expected)}
	case remote != 0 && remote != self.Incarnation:
		return &mismatch{RefusedIncarnation,
			fmt.Sprintf("peer expected incarnation %016x, this node is %016x", remote, self.Incarnation),
			fmt.Sprintf("peer has incarnation %016x, expected %016x", self.Incarnation, remote)}
	}
	return nil
}

// runClient sends the client's hello, proof and identity, and verifies the
// server's responses.
func (s *handshake) runClient(purpose Purpose, expect uint64) (*Session, *HandshakeError) {
	own := s.hello()
	own.purpose = purpose
	sent := s.local.Now()
	own.clock = uint64(sent.UnixMicro())
	clientHello := own.append(nil)
	if err := sendMessage(s.nc, msgClientHello, clientHello); err != nil {
		return nil, err
	}

	serverHello, err := s.read(msgServerHello)
	if err != nil {
		return nil, err
	}
	receivedAt := s.local.Now()
	s.local.OnProgress()
	var remote hello
	known, parseErr := remote.parse(serverHello, func(low, high uint16) bool {
		return low == high && s.commonVersion(low, high) != 0
	})
	if parseErr != nil {
		return nil, s.fail(RefusedMalformed, parseErr.Error())
	}
	if !known {
		return nil, s.fail(RefusedVersion, s.versionMismatchText(remote.min, remote.max))
	}
	if remote.purpose != purpose {
		return nil, s.fail(RefusedMalformed, "server hello has the wrong connection purpose")
	}
	if err := s.checkSecrets(&remote); err != nil {
		return nil, err
	}
	if err := s.checkChannel(&remote); err != nil {
		return nil, err
	}
	if err := s.authenticate(roleClient, &remote, clientHello, serverHello); err != nil {
		return nil, err
	}

	payload := clientPayload{id: s.local.Self, expect: expect, clock: uint64(receivedAt.UnixMicro())}
	if err := sendMessage(s.nc, msgIdentity, payload.append(nil)); err != nil {
		return nil, err
	}
	accept, err := s.read(msgAccept)
	if err != nil {
		return nil, err
	}
	s.peer, parseErr = parseIdentity(accept)
	if parseErr != nil {
		return nil, s.fail(RefusedMalformed, parseErr.Error())
	}
	if m := s.checkIdentity(purpose, expect, 0); m != nil {
		return nil, s.fail(m.code, m.localText) // the server did not detect the mismatch
	}
	offset := meanOffset(clockDiff(remote.clock, own.clock), clockDiff(remote.clock, payload.clock))
	return s.session(own.purpose, remote.max, offset, receivedAt.Sub(sent)), nil
}

// runServer responds to the client's hello, verifies the client's proof,
// and accepts or refuses the connection.
func (s *handshake) runServer(admit func(Identity, Purpose) error) (*Session, *HandshakeError) {
	clientHello, err := s.read(msgClientHello)
	if err != nil {
		return nil, err
	}
	receivedAt := s.nowMicros()
	var remote hello
	known, parseErr := remote.parse(clientHello, func(low, high uint16) bool {
		return s.commonVersion(low, high) != 0
	})
	if parseErr != nil {
		// The client does not speak this protocol, so do not send a refusal.
		return nil, s.fail(RefusedMalformed, parseErr.Error())
	}
	if !known {
		text := s.versionMismatchText(remote.min, remote.max)
		return nil, s.refuse(RefusedVersion, text, fmt.Sprintf(versionMismatchFormat,
			s.local.MinVersion, s.local.MaxVersion, remote.min, remote.max))
	}
	version := s.commonVersion(remote.min, remote.max)
	if remote.purpose == 0 || remote.purpose >= purposeEnd {
		text := fmt.Sprintf("unknown %v", remote.purpose)
		return nil, s.refuse(RefusedPurpose, text, text)
	}
	if err := s.checkSecrets(&remote); err != nil {
		return nil, err
	}
	if err := s.checkChannel(&remote); err != nil {
		return nil, err
	}

	own := s.hello()
	own.min = version
	own.max = version
	own.purpose = remote.purpose
	own.clock = s.nowMicros()
	serverHello := own.append(nil)
	if err := sendMessage(s.nc, msgServerHello, serverHello); err != nil {
		return nil, err
	}
	if err := s.authenticate(roleServer, &remote, clientHello, serverHello); err != nil {
		return nil, err
	}
	payload, err := s.read(msgIdentity)
	if err != nil {
		return nil, err
	}
	var client clientPayload
	if err := client.parse(payload); err != nil {
		return nil, s.fail(RefusedMalformed, err.Error())
	}
	s.peer = client.id
	if m := s.checkIdentity(remote.purpose, 0, client.expect); m != nil {
		return nil, s.refuse(m.code, m.localText, m.remoteText)
	}
	if admit != nil {
		if err := admit(client.id, remote.purpose); err != nil {
			code := RefusedOther
			text := err.Error()
			if refusal, ok := errors.AsType[*HandshakeError](err); ok && refusal.Code != Broken {
				code = refusal.Code
				text = refusal.Text
			}
			return nil, s.refuse(code, text, text)
		}
	}

	if err := sendMessage(s.nc, msgAccept, s.local.Self.append(nil)); err != nil {
		return nil, s.withPeer(err)
	}
	rtt := clockDiff(client.clock, remote.clock) - clockDiff(own.clock, receivedAt)
	return s.session(own.purpose, version,
		meanOffset(clockDiff(remote.clock, receivedAt), clockDiff(client.clock, own.clock)), max(rtt, 0)), nil
}

func (s *handshake) session(purpose Purpose, version uint16, clockOffset, rtt time.Duration) *Session {
	return &Session{Conn: s.nc, Peer: s.peer, Purpose: purpose, Version: version, ClockOffset: clockOffset, RTT: rtt}
}

const versionMismatchFormat = "peer supports versions %d to %d, this node supports %d to %d"

func (s *handshake) versionMismatchText(low, high uint16) string {
	return fmt.Sprintf(versionMismatchFormat, low, high, s.local.MinVersion, s.local.MaxVersion)
}

// maxClockDiff caps differences computed from a peer's timestamps, so that they
// cannot overflow.
const maxClockDiff = 100 * 365 * 24 * time.Hour

// clockDiff returns a-b, clamped to ±maxClockDiff. Both arguments are Unix
// times in microseconds.
func clockDiff(a, b uint64) time.Duration {
	d := int64(a - b)
	return time.Duration(min(max(d, -maxClockDiff.Microseconds()), maxClockDiff.Microseconds())) * time.Microsecond
}

// meanOffset estimates the peer's clock offset by averaging one sample from
// each direction, which cancels symmetric network delay.
func meanOffset(forward, back time.Duration) time.Duration { return forward/2 + back/2 }
