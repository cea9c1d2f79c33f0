package mux

import (
	"bytes"
	"crypto/ecdh"
	"crypto/hmac"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// Version2 is the only supported protocol version. Version 1 revealed a
// member's identity to unauthenticated peers. Peers that support only version 1
// are rejected even if they know the secret, which prevents downgrade attacks.
const Version2 = 2

// Local is the local side's configuration for a handshake.
type Local struct {
	Self Identity
	// MinVersion and MaxVersion are the range of supported protocol versions.
	// Both default to Version2. The handshake selects the highest version that
	// both sides support.
	MinVersion, MaxVersion uint16
	// Features is a bit set of the optional features that this side supports.
	Features uint64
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
	// that case, if Secret is set, this package encrypts and authenticates all
	// traffic after the handshake.
	ChannelBinding []byte
	// Now returns the wall-clock time. It defaults to time.Now.
	Now func() time.Time
	// OnServerHello, if not nil, is called on the dialing side when the
	// server's hello arrives.
	OnServerHello func()
}

// Session is the result of a successful handshake.
type Session struct {
	Peer     Identity
	Purpose  Purpose
	Version  uint16
	Features uint64 // features that both sides support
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
// value derived from the server's secret. The server is authenticated before
// ClientHandshake returns. Each side sends its identity in its authentication
// message, encrypted if a secret is configured. A refusal that reveals the
// sender's identity is also authenticated.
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
	nc         net.Conn
	local      Local
	peer       Identity         // set once the peer is authenticated
	transcript digest           // digest of both hello messages
	clientAuth []byte           // the client's encoded authMessage
	peerSecret string           // the secret that the peer authenticated with
	key        *ecdh.PrivateKey // ephemeral key, or nil without the record layer
	sharedKey  []byte           // X25519 shared secret
	// authenticated is set once the peer's authMessage has been accepted, even
	// if no secret is configured.
	authenticated bool
}

func newHandshake(nc net.Conn, deadline time.Time, local Local) (*handshake, *HandshakeError) {
	if local.MaxVersion == 0 {
		local.MinVersion, local.MaxVersion = Version2, Version2
	}
	if local.Now == nil {
		local.Now = time.Now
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
// error containing localText. If the peer has authenticated, the refusal is
// authenticated too and includes this side's identity.
func (s *handshake) refuse(code HandshakeCode, localText, remoteText string) *HandshakeError {
	if !s.authenticated {
		_ = sendMessage(s.nc, msgRefusal, appendRefusal(nil, code, remoteText, new(Identity)))
		return s.fail(code, localText)
	}
	refusal := appendRefusal(nil, code, remoteText, &s.local.Self)
	if message, err := s.sealAuth(roleRefusal, refusal); err == nil {
		_ = sendMessage(s.nc, msgAuthRefusal, message)
	}
	return s.fail(code, localText)
}

// setTranscript records the digest of the negotiated version and both hello
// messages.
func (s *handshake) setTranscript(version uint16, clientHello, serverHello []byte) {
	s.transcript = newDigest([]byte(proofDomain), wire.AppendUint16(nil, version), clientHello, serverHello)
}

// sealAuth returns an encoded authMessage that carries payload. The role says
// whether the sender is the client or the server.
func (s *handshake) sealAuth(role string, payload []byte) ([]byte, *HandshakeError) {
	secret := s.local.Secret
	if secret != "" {
		gcm, nonce, err := payloadCipher(secret, role, s.transcript)
		if err != nil {
			return nil, s.fail(RefusedOther, err.Error())
		}
		payload = gcm.Seal(nil, nonce, payload, nil)
	}
	m := authMessage{mac: computeMAC(secret, role, s.transcript, payload), payload: payload}
	return m.append(nil), nil
}

// openAuth verifies an encoded authMessage and returns its decrypted payload.
// It returns ok == false if the message was not authenticated with an accepted
// secret.
func (s *handshake) openAuth(role string, message []byte) (payload []byte, ok bool, parseErr *HandshakeError) {
	var m authMessage
	if err := m.parse(message); err != nil {
		return nil, false, s.fail(RefusedMalformed, err.Error())
	}
	if s.local.Secret == "" {
		return m.payload, len(m.mac) == 0, nil
	}
	known := ""
	for i := -1; i < len(s.local.AcceptSecrets); i++ {
		secret := s.local.Secret
		if i >= 0 {
			secret = s.local.AcceptSecrets[i]
		}
		if secret != "" && hmac.Equal(m.mac, computeMAC(secret, role, s.transcript, m.payload)) {
			known = secret
		}
	}
	if known == "" {
		return nil, false, nil
	}
	s.peerSecret = known
	gcm, nonce, err := payloadCipher(known, role, s.transcript)
	if err == nil {
		payload, err = gcm.Open(nil, nonce, m.payload, nil)
	}
	if err != nil {
		return nil, false, s.fail(RefusedMalformed, err.Error())
	}
	return payload, true, nil
}

// hello builds this side's hello message, generating an ephemeral key if one is
// needed.
func (s *handshake) hello() hello {
	l := &s.local
	h := hello{
		min:       l.MinVersion,
		max:       l.MaxVersion,
		features:  l.Features,
		hasSecret: l.Secret != "",
		channel:   channelDigest(l.ChannelBinding),
	}
	_, _ = rand.Read(h.nonce[:]) // rand.Read never fails
	if s.usesRecords() {
		s.key, _ = ecdh.X25519().GenerateKey(rand.Reader) // cannot fail with rand.Reader
		h.keyShare = s.key.PublicKey().Bytes()
	}
	return h
}

// usesRecords reports whether this package encrypts the traffic that follows
// the handshake.
func (s *handshake) usesRecords() bool {
	return s.local.Secret != "" && len(s.local.ChannelBinding) == 0
}

// deriveSharedKey computes the X25519 shared secret from the key share in the
// peer's hello.
func (s *handshake) deriveSharedKey(h *hello) *HandshakeError {
	if !s.usesRecords() {
		return nil
	}
	public, err := ecdh.X25519().NewPublicKey(h.keyShare)
	if err == nil {
		s.sharedKey, err = s.key.ECDH(public)
	}
	if err != nil {
		return s.fail(RefusedMalformed, err.Error())
	}
	return nil
}

// read reads the next handshake message, which must be of one of the wanted
// kinds.
//
// If a secret is configured and the peer sends an unauthenticated refusal, read
// trusts the refusal only if its reason can occur before authentication.
// Otherwise an attacker could forge a refusal claiming that a member has
// restarted.
func (s *handshake) read(want ...byte) (kind byte, body []byte, failed *HandshakeError) {
	kind, body, failed = readMessage(s.nc, want...)
	if failed == nil || !failed.Remote || s.local.Secret == "" {
		return kind, body, s.withPeer(failed)
	}
	switch failed.Peer = (Identity{}); failed.Code {
	case RefusedSecret, RefusedVersion, RefusedMalformed, RefusedPurpose, RefusedChannel:
		return 0, nil, failed
	default:
		return 0, nil, s.fail(RefusedMalformed, "unauthenticated refusal: "+failed.Text)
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
// where it becomes part of the authenticated transcript. It returns nil for an
// empty binding.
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
	self, peer := &s.local.Self, &s.peer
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

// runClient sends the client's hello and authMessage and verifies the server's
// responses.
func (s *handshake) runClient(purpose Purpose, expect uint64) (*Session, *HandshakeError) {
	own := s.hello()
	own.purpose = purpose
	sent := s.local.Now()
	own.clock = uint64(sent.UnixMicro())
	clientHello := own.append(nil)
	if err := sendMessage(s.nc, msgClientHello, clientHello); err != nil {
		return nil, err
	}

	_, serverHello, err := s.read(msgServerHello)
	if err != nil {
		return nil, err
	}
	receivedAt := s.local.Now()
	if s.local.OnServerHello != nil {
		s.local.OnServerHello()
	}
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
	if err := s.deriveSharedKey(&remote); err != nil {
		return nil, err
	}
	s.setTranscript(remote.max, clientHello, serverHello)

	payload := clientPayload{id: s.local.Self, expect: expect, clock: uint64(receivedAt.UnixMicro())}
	proof, err := s.sealAuth(roleClient, payload.append(nil))
	if err == nil {
		err = sendMessage(s.nc, msgProof, proof)
	}
	if err != nil {
		return nil, err
	}
	s.clientAuth = proof
	accept, err := s.readAccept()
	if err != nil {
		return nil, err
	}
	if m := s.checkIdentity(purpose, expect, 0); m != nil {
		return nil, s.fail(m.code, m.localText) // the server did not detect the mismatch
	}
	conn, err := s.secureConn(true, s.fullTranscript(accept))
	if err != nil {
		return nil, err
	}
	offset := meanOffset(clockDiff(remote.clock, own.clock), clockDiff(remote.clock, payload.clock))
	return s.session(conn, &own, &remote, remote.max, offset, receivedAt.Sub(sent)), nil
}

// fullTranscript returns the digest of the whole handshake, including the
// server's accept message.
func (s *handshake) fullTranscript(accept []byte) digest {
	return newDigest([]byte(proofDomain), s.transcript[:], s.clientAuth, accept)
}

// readAccept reads and verifies the server's response to the client's
// authMessage, and records the server's identity.
func (s *handshake) readAccept() (message []byte, err *HandshakeError) {
	kind, message, err := s.read(msgAccept, msgAuthRefusal)
	if err != nil {
		return nil, err
	}
	role := roleServer
	if kind == msgAuthRefusal {
		role = roleRefusal
	}
	payload, ok, err := s.openAuth(role, message)
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, s.fail(RefusedSecret, "peer did not authenticate with an accepted secret")
	}
	s.authenticated = true
	if kind == msgAuthRefusal {
		return nil, parseRefusal(payload)
	}
	var parseErr error
	if s.peer, parseErr = parseIdentity(payload); parseErr != nil {
		return nil, s.fail(RefusedMalformed, parseErr.Error())
	}
	return message, nil
}

// runServer responds to the client's hello, verifies the client's authMessage,
// and accepts or refuses the connection.
func (s *handshake) runServer(admit func(Identity, Purpose) error) (*Session, *HandshakeError) {
	_, clientHello, err := s.read(msgClientHello)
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
	if err := s.deriveSharedKey(&remote); err != nil {
		return nil, err
	}
	own.min, own.max = version, version
	own.purpose = remote.purpose
	own.clock = s.nowMicros()
	serverHello := own.append(nil)
	if err := sendMessage(s.nc, msgServerHello, serverHello); err != nil {
		return nil, err
	}
	s.setTranscript(version, clientHello, serverHello)
	if _, s.clientAuth, err = s.read(msgProof); err != nil {
		return nil, err
	}
	payload, ok, err := s.openAuth(roleClient, s.clientAuth)
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, s.refuse(RefusedSecret,
			"peer did not authenticate with an accepted secret",
			"peer does not accept this node's secret")
	}
	s.authenticated = true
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
			code, text := RefusedOther, err.Error()
			var refusal *HandshakeError
			if errors.As(err, &refusal) && refusal.Code != Broken {
				code, text = refusal.Code, refusal.Text
			}
			return nil, s.refuse(code, text, text)
		}
	}

	accept, err := s.sealAuth(roleServer, s.local.Self.append(nil))
	if err == nil {
		err = sendMessage(s.nc, msgAccept, accept)
	}
	if err != nil {
		return nil, s.withPeer(err)
	}
	conn, err := s.secureConn(false, s.fullTranscript(accept))
	if err != nil {
		return nil, err
	}
	rtt := clockDiff(client.clock, remote.clock) - clockDiff(own.clock, receivedAt)
	return s.session(conn, &own, &remote, version,
		meanOffset(clockDiff(remote.clock, receivedAt), clockDiff(client.clock, own.clock)), max(rtt, 0)), nil
}

func (s *handshake) session(
	conn net.Conn, own, remote *hello, version uint16, clockOffset, rtt time.Duration,
) *Session {
	return &Session{
		Conn: conn,
		Peer: s.peer, Purpose: own.purpose, Version: version, Features: own.features & remote.features,
		ClockOffset: clockOffset, RTT: rtt,
	}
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
