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

// Version2 is the only version of the protocol that is spoken. Version 1 told
// strangers the identity of a member. A peer that speaks nothing else is
// refused, whatever the secret, so that no attacker can make two ends fall back
// to it.
const Version2 = 2

// Local is what one side brings to a handshake.
type Local struct {
	Self Identity
	// MinVersion and MaxVersion are the versions of the protocol that this side
	// speaks. Default: Version2. The highest in common is spoken.
	MinVersion, MaxVersion uint16
	// Features are bits for what this side can do beyond its version.
	Features uint64
	// Secret is proven to the other side, and the other side has to prove it or
	// one of AcceptSecrets. Empty: no proofs, and AcceptSecrets do not count.
	// If only one side has a Secret, both refuse.
	Secret        string
	AcceptSecrets []string
	// Channel is what only the two ends of the channel below know, such as what TLS exports (RFC
	// 9266). With a Secret both ends must have the same, or there is an attacker in between;
	// without a Channel all that follows the handshake is encrypted and authenticated. Empty: the
	// channel protects nothing.
	ChannelBinding []byte
	// Now is the wall clock. Default: time.Now.
	Now func() time.Time
	// Heard is called on the dialing side when the other one has answered and
	// the handshake goes on. May be nil.
	OnServerHello func()
}

// Session is what a handshake brought about.
type Session struct {
	Peer     Identity
	Purpose  Purpose
	Version  uint16
	Features uint64 // those of both sides
	// ClockOffset is the peer's wall clock minus this side's, from four
	// readings as in NTP; it is off by at most half of RTT.
	ClockOffset time.Duration
	RTT         time.Duration
	// Conn is what the conversation goes on over: the connection of the handshake,
	// or one that protects what is written to it.
	Conn net.Conn
}

// ClientHandshake opens nc for a purpose, as the side that dialed. expect is
// the incarnation that must be there; 0: any. All is done by the deadline (the
// zero time: no deadline), which is cleared at the end. It reads nothing beyond
// the handshake; the caller goes on with the session's Conn. Every error is a
// *HandshakeError; the caller closes nc then.
//
// The client proves its secret first, so that strangers get nothing computed
// from the server's; the server's proof is checked before ClientHandshake
// returns. The identity of either side travels with its proof, and with a
// secret only a peer that knows the secret can read it. A refusal that tells
// the identity of its sender is proven as well.
func ClientHandshake(nc net.Conn, deadline time.Time, local Local, purpose Purpose, expect uint64) (*Session, error) {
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

// ServerHandshake is the other side of ClientHandshake. admit, if not nil, is
// asked once the client has proved itself and before it is told that it is
// welcome; an error of Refuse tells the client why, any other reaches it as
// text. Before that the client is not told the server's identity, unless there
// is no secret.
func ServerHandshake(nc net.Conn, deadline time.Time, local Local, admit func(peer Identity, purpose Purpose) error) (*Session, error) {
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

// side is one side of a handshake under way.
type handshake struct {
	nc     net.Conn
	local  Local
	peer   Identity         // what it says it is, once that is proven
	transcript   digest           // once both hellos are there
	clientAuth  []byte           // the client's statement
	peerSecret string           // the secret that the other side has shown
	key    *ecdh.PrivateKey // for this connection alone; nil: what follows is not encrypted
	sharedKey []byte           // what the keys of both sides make; no third party can know it
	authenticated bool             // the other side has shown a secret, or there is none
}

func newHandshake(nc net.Conn, deadline time.Time, local Local) (*handshake, *HandshakeError) {
	if local.MaxVersion == 0 {
		local.MinVersion, local.MaxVersion = Version2, Version2
	}
	if local.Now == nil {
		local.Now = time.Now
	}
	if id := &local.Self; max(len(id.Cluster), len(id.Name)) > maxIdentity || len(id.Addr) > maxAddr {
		return nil, &HandshakeError{Code: RefusedOther, Text: fmt.Sprintf("cluster and name have at most %d bytes, the address %d", maxIdentity, maxAddr)}
	}
	if err := nc.SetDeadline(deadline); err != nil {
		return nil, &HandshakeError{Code: Broken, Err: err}
	}
	return &handshake{nc: nc, local: local}, nil
}

// end clears the deadline.
func (s *handshake) clearDeadline() *HandshakeError {
	if err := s.nc.SetDeadline(time.Time{}); err != nil {
		return s.withPeer(&HandshakeError{Code: Broken, Err: err})
	}
	return nil
}

// failed adds the identity of the other side to err.
func (s *handshake) withPeer(err *HandshakeError) *HandshakeError {
	if err != nil && err.Peer == (Identity{}) {
		err.Peer = s.peer
	}
	return err
}

// fail makes the error of a fault found on this side, of which the other side
// is not told.
func (s *handshake) fail(code HandshakeCode, text string) *HandshakeError {
	return s.withPeer(&HandshakeError{Code: code, Text: text})
}

// refuse makes the same and tells the other side; here is what this side reads,
// there what the other does. A peer that has proved itself is told the identity
// of this side, with a proof.
func (s *handshake) refuse(code HandshakeCode, localText, remoteText string) *HandshakeError {
	if !s.authenticated {
		_ = sendMessage(s.nc, msgRefusal, appendRefusal(nil, code, remoteText, new(Identity)))
	} else if payload, err := s.sealAuth(roleRefusal, appendRefusal(nil, code, remoteText, &s.local.Self)); err == nil {
		_ = sendMessage(s.nc, msgAuthRefusal, payload)
	}
	return s.fail(code, localText)
}

// agree notes what both sides have said.
func (s *handshake) setTranscript(version uint16, clientHello, serverHello []byte) {
	s.transcript = newDigest([]byte(proofDomain), wire.AppendUint16(nil, version), clientHello, serverHello)
}

// state makes a statement of a role.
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

// hear returns the word of a statement, and false when it does not show a secret
// that this side accepts.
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

// hello returns this side's hello.
func (s *handshake) hello() hello {
	l := &s.local
	h := hello{min: l.MinVersion, max: l.MaxVersion, features: l.Features, hasSecret: l.Secret != "", channel: channelDigest(l.ChannelBinding)}
	_, _ = rand.Read(h.nonce[:]) // never fails
	if s.usesRecords() {
		s.key, _ = ecdh.X25519().GenerateKey(rand.Reader) // nor does that
		h.keyShare = s.key.PublicKey().Bytes()
	}
	return h
}

// seals reports whether what follows the handshake is encrypted by this package.
func (s *handshake) usesRecords() bool { return s.local.Secret != "" && len(s.local.ChannelBinding) == 0 }

// share takes the other side's share of what both keys make.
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

// read reads one of the messages that are due. A refusal without a proof is
// believed only if it is about what comes before one: else an attacker on the
// way could say that a member's process is another one now.
func (s *handshake) read(want ...byte) (kind byte, body []byte, failed *HandshakeError) {
	kind, body, failed = readMessage(s.nc, want...)
	if failed == nil || !failed.Remote || s.local.Secret == "" {
		return kind, body, s.withPeer(failed)
	}
	switch failed.Peer = (Identity{}); failed.Code {
	case RefusedSecret, RefusedVersion, RefusedMalformed, RefusedPurpose, RefusedChannel:
		return 0, nil, failed
	default:
		return 0, nil, s.fail(RefusedMalformed, "a refusal that is not proven: "+failed.Text)
	}
}

// micros reads the wall clock.
func (s *handshake) nowMicros() uint64 { return uint64(s.local.Now().UnixMicro()) }

// common returns the highest version that both sides speak, or 0.
func (s *handshake) commonVersion(low, high uint16) uint16 {
	v := min(high, s.local.MaxVersion)
	if v < low || v < s.local.MinVersion {
		return 0
	}
	return v
}

// checkSecrets reports that only one side has a secret.
func (s *handshake) checkSecrets(h *hello) *HandshakeError {
	switch {
	case h.hasSecret && s.local.Secret == "":
		return s.refuse(RefusedSecret, "a secret there, none here", "no secret there, one here")
	case !h.hasSecret && s.local.Secret != "":
		return s.refuse(RefusedSecret, "no secret there, one here", "a secret there, none here")
	}
	return nil
}

// channelSign shows what this side knows of the channel below to a peer that
// knows it as well. It is a part of what is proven.
func channelDigest(channel []byte) []byte {
	if len(channel) == 0 {
		return nil
	}
	sign := newDigest([]byte(proofDomain), []byte("channel"), channel)
	return sign[:]
}

// checkChannel reports that the two ends are not those of one channel.
func (s *handshake) checkChannel(h *hello) *HandshakeError {
	own := channelDigest(s.local.ChannelBinding)
	switch {
	case s.local.Secret == "" || bytes.Equal(own, h.channel):
		return nil
	case len(own) == 0:
		return s.refuse(RefusedChannel, "TLS there, none here", "no TLS there, TLS here")
	case len(h.channel) == 0:
		return s.refuse(RefusedChannel, "no TLS there, TLS here", "TLS there, none here")
	default:
		const text = "somebody in between speaks TLS with each of the two"
		return s.refuse(RefusedChannel, text, text)
	}
}

// A mismatch is why two ends do not belong together.
type mismatch struct {
	code        HandshakeCode
	localText, remoteText string // what each side reads
}

// compare compares the peer's identity with this side's and with what this side
// wants. expected is the incarnation that this side wants to meet, theirs the
// one that the peer does.
func (s *handshake) checkIdentity(purpose Purpose, expected, remote uint64) *mismatch {
	self, peer := &s.local.Self, &s.peer
	switch {
	case peer.Cluster != self.Cluster:
		return &mismatch{RefusedCluster,
			fmt.Sprintf("cluster %q there, %q here", printable(peer.Cluster), self.Cluster),
			fmt.Sprintf("cluster %q there, %q here", self.Cluster, peer.Cluster)}
	case peer.Shards != self.Shards:
		return &mismatch{RefusedShards,
			fmt.Sprintf("%d shards there, %d here", peer.Shards, self.Shards),
			fmt.Sprintf("%d shards there, %d here", self.Shards, peer.Shards)}
	case peer.Incarnation == self.Incarnation && purpose != PurposeProbe:
		const text = "both ends are the same process"
		return &mismatch{RefusedSelf, text, text}
	case expected != 0 && peer.Incarnation != expected:
		return &mismatch{RefusedIncarnation,
			fmt.Sprintf("%016x is there, %016x was expected", peer.Incarnation, expected),
			fmt.Sprintf("%016x expected %016x here", self.Incarnation, expected)}
	case remote != 0 && remote != self.Incarnation:
		return &mismatch{RefusedIncarnation,
			fmt.Sprintf("%016x was expected, this is %016x", remote, self.Incarnation),
			fmt.Sprintf("%016x is there, %016x was expected", self.Incarnation, remote)}
	}
	return nil
}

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
	known, parseErr := remote.parse(serverHello, func(low, high uint16) bool { return low == high && s.commonVersion(low, high) != 0 })
	if parseErr != nil {
		return nil, s.fail(RefusedMalformed, parseErr.Error())
	}
	if !known {
		return nil, s.fail(RefusedVersion, s.versionMismatchText(remote.min, remote.max))
	}
	if remote.purpose != purpose {
		return nil, s.fail(RefusedMalformed, "the server answers for another purpose")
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
		return nil, s.fail(m.code, m.localText) // the server has seen nothing of it
	}
	conn, err := s.secureConn(true, s.fullTranscript(accept))
	if err != nil {
		return nil, err
	}
	return s.session(conn, &own, &remote, remote.max,
		meanOffset(clockDiff(remote.clock, own.clock), clockDiff(remote.clock, payload.clock)), receivedAt.Sub(sent)), nil
}

// spoken is the digest of all that was said, the server's statement included.
func (s *handshake) fullTranscript(accept []byte) digest {
	return newDigest([]byte(proofDomain), s.transcript[:], s.clientAuth, accept)
}

// welcome reads the server's answer to the client's proof, and with it the
// server's identity.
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
		return nil, s.fail(RefusedSecret, "the other side does not prove a secret that is accepted here")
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

func (s *handshake) runServer(admit func(Identity, Purpose) error) (*Session, *HandshakeError) {
	_, clientHello, err := s.read(msgClientHello)
	if err != nil {
		return nil, err
	}
	receivedAt := s.nowMicros()
	var remote hello
	known, parseErr := remote.parse(clientHello, func(low, high uint16) bool { return s.commonVersion(low, high) != 0 })
	if parseErr != nil {
		return nil, s.fail(RefusedMalformed, parseErr.Error()) // a stranger is not told
	}
	if !known {
		text := s.versionMismatchText(remote.min, remote.max)
		return nil, s.refuse(RefusedVersion, text,
			fmt.Sprintf("versions %d to %d there, %d to %d here", s.local.MinVersion, s.local.MaxVersion, remote.min, remote.max))
	}
	version := s.commonVersion(remote.min, remote.max)
	if remote.purpose == 0 || remote.purpose >= purposeEnd {
		text := fmt.Sprintf("%v is unknown", remote.purpose)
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
		return nil, s.refuse(RefusedSecret, "the other side does not prove a secret that is accepted here", "the secret is not accepted there")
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

func (s *handshake) session(conn net.Conn, own, remote *hello, version uint16, clockOffset, rtt time.Duration) *Session {
	return &Session{
		Conn: conn,
		Peer: s.peer, Purpose: own.purpose, Version: version, Features: own.features & remote.features,
		ClockOffset: clockOffset, RTT: rtt,
	}
}

func (s *handshake) versionMismatchText(low, high uint16) string {
	return fmt.Sprintf("versions %d to %d there, %d to %d here", low, high, s.local.MinVersion, s.local.MaxVersion)
}

// maxClockDiff bounds what a clock reading from the network can bring about.
const maxClockDiff = 100 * 365 * 24 * time.Hour

// clockDiff returns a minus b, two Unix times in microseconds, within bounds.
func clockDiff(a, b uint64) time.Duration {
	d := int64(a - b)
	return time.Duration(min(max(d, -maxClockDiff.Microseconds()), maxClockDiff.Microseconds())) * time.Microsecond
}

// offset returns the mean of two readings of how far the peer's clock is
// ahead, one made on the way there and one on the way back.
func meanOffset(remoteText, back time.Duration) time.Duration { return remoteText/2 + back/2 }
