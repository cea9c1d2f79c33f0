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
	Channel []byte
	// Now is the wall clock. Default: time.Now.
	Now func() time.Time
	// Heard is called on the dialing side when the other one has answered and
	// the handshake goes on. May be nil.
	Heard func()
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
	s, err := newSide(nc, deadline, local)
	if err == nil {
		var session *Session
		if session, err = s.client(purpose, expect); err == nil {
			if err = s.end(); err == nil {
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
	s, err := newSide(nc, deadline, local)
	if err == nil {
		var session *Session
		if session, err = s.server(admit); err == nil {
			if err = s.end(); err == nil {
				return session, nil
			}
		}
	}
	return nil, err
}

// side is one side of a handshake under way.
type side struct {
	nc     net.Conn
	local  Local
	peer   Identity         // what it says it is, once that is proven
	said   digest           // once both hellos are there
	proof  []byte           // the client's statement
	theirs string           // the secret that the other side has shown
	key    *ecdh.PrivateKey // for this connection alone; nil: what follows is not encrypted
	shared []byte           // what the keys of both sides make; no third party can know it
	proven bool             // the other side has shown a secret, or there is none
}

func newSide(nc net.Conn, deadline time.Time, local Local) (*side, *HandshakeError) {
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
	return &side{nc: nc, local: local}, nil
}

// end clears the deadline.
func (s *side) end() *HandshakeError {
	if err := s.nc.SetDeadline(time.Time{}); err != nil {
		return s.failed(&HandshakeError{Code: Broken, Err: err})
	}
	return nil
}

// failed adds the identity of the other side to err.
func (s *side) failed(err *HandshakeError) *HandshakeError {
	if err != nil && err.Peer == (Identity{}) {
		err.Peer = s.peer
	}
	return err
}

// fail makes the error of a fault found on this side, of which the other side
// is not told.
func (s *side) fail(code HandshakeCode, text string) *HandshakeError {
	return s.failed(&HandshakeError{Code: code, Text: text})
}

// refuse makes the same and tells the other side; here is what this side reads,
// there what the other does. A peer that has proved itself is told the identity
// of this side, with a proof.
func (s *side) refuse(code HandshakeCode, here, there string) *HandshakeError {
	if !s.proven {
		_ = sendMessage(s.nc, msgRefusal, appendRefusal(nil, code, there, new(Identity)))
	} else if word, err := s.state(roleRefusal, appendRefusal(nil, code, there, &s.local.Self)); err == nil {
		_ = sendMessage(s.nc, msgDenial, word)
	}
	return s.fail(code, here)
}

// agree notes what both sides have said.
func (s *side) agree(version uint16, clientHello, serverHello []byte) {
	s.said = newDigest([]byte(proofDomain), wire.AppendUint16(nil, version), clientHello, serverHello)
}

// state makes a statement of a role.
func (s *side) state(role string, word []byte) ([]byte, *HandshakeError) {
	secret := s.local.Secret
	if secret != "" {
		gcm, nonce, err := wordCipher(secret, role, s.said)
		if err != nil {
			return nil, s.fail(RefusedOther, err.Error())
		}
		word = gcm.Seal(nil, nonce, word, nil)
	}
	m := statement{sum: prove(secret, role, s.said, word), word: word}
	return m.append(nil), nil
}

// hear returns the word of a statement, and false when it does not show a secret
// that this side accepts.
func (s *side) hear(role string, message []byte) (word []byte, ok bool, bad *HandshakeError) {
	var m statement
	if err := m.parse(message); err != nil {
		return nil, false, s.fail(RefusedMalformed, err.Error())
	}
	if s.local.Secret == "" {
		return m.word, len(m.sum) == 0, nil
	}
	known := ""
	for i := -1; i < len(s.local.AcceptSecrets); i++ {
		secret := s.local.Secret
		if i >= 0 {
			secret = s.local.AcceptSecrets[i]
		}
		if secret != "" && hmac.Equal(m.sum, prove(secret, role, s.said, m.word)) {
			known = secret
		}
	}
	if known == "" {
		return nil, false, nil
	}
	s.theirs = known
	gcm, nonce, err := wordCipher(known, role, s.said)
	if err == nil {
		word, err = gcm.Open(nil, nonce, m.word, nil)
	}
	if err != nil {
		return nil, false, s.fail(RefusedMalformed, err.Error())
	}
	return word, true, nil
}

// hello returns this side's hello.
func (s *side) hello() hello {
	l := &s.local
	h := hello{min: l.MinVersion, max: l.MaxVersion, features: l.Features, secret: l.Secret != "", channel: channelSign(l.Channel)}
	_, _ = rand.Read(h.nonce[:]) // never fails
	if s.seals() {
		s.key, _ = ecdh.X25519().GenerateKey(rand.Reader) // nor does that
		h.share = s.key.PublicKey().Bytes()
	}
	return h
}

// seals reports whether what follows the handshake is encrypted by this package.
func (s *side) seals() bool { return s.local.Secret != "" && len(s.local.Channel) == 0 }

// share takes the other side's share of what both keys make.
func (s *side) share(h *hello) *HandshakeError {
	if !s.seals() {
		return nil
	}
	public, err := ecdh.X25519().NewPublicKey(h.share)
	if err == nil {
		s.shared, err = s.key.ECDH(public)
	}
	if err != nil {
		return s.fail(RefusedMalformed, err.Error())
	}
	return nil
}

// read reads one of the messages that are due. A refusal without a proof is
// believed only if it is about what comes before one: else an attacker on the
// way could say that a member's process is another one now.
func (s *side) read(want ...byte) (kind byte, body []byte, failed *HandshakeError) {
	kind, body, failed = readMessage(s.nc, want...)
	if failed == nil || !failed.Remote || s.local.Secret == "" {
		return kind, body, s.failed(failed)
	}
	switch failed.Peer = (Identity{}); failed.Code {
	case RefusedSecret, RefusedVersion, RefusedMalformed, RefusedPurpose, RefusedChannel:
		return 0, nil, failed
	default:
		return 0, nil, s.fail(RefusedMalformed, "a refusal that is not proven: "+failed.Text)
	}
}

// micros reads the wall clock.
func (s *side) micros() uint64 { return uint64(s.local.Now().UnixMicro()) }

// common returns the highest version that both sides speak, or 0.
func (s *side) common(low, high uint16) uint16 {
	v := min(high, s.local.MaxVersion)
	if v < low || v < s.local.MinVersion {
		return 0
	}
	return v
}

// checkSecrets reports that only one side has a secret.
func (s *side) checkSecrets(h *hello) *HandshakeError {
	switch {
	case h.secret && s.local.Secret == "":
		return s.refuse(RefusedSecret, "a secret there, none here", "no secret there, one here")
	case !h.secret && s.local.Secret != "":
		return s.refuse(RefusedSecret, "no secret there, one here", "a secret there, none here")
	}
	return nil
}

// channelSign shows what this side knows of the channel below to a peer that
// knows it as well. It is a part of what is proven.
func channelSign(channel []byte) []byte {
	if len(channel) == 0 {
		return nil
	}
	sign := newDigest([]byte(proofDomain), []byte("channel"), channel)
	return sign[:]
}

// checkChannel reports that the two ends are not those of one channel.
func (s *side) checkChannel(h *hello) *HandshakeError {
	mine := channelSign(s.local.Channel)
	switch {
	case s.local.Secret == "" || bytes.Equal(mine, h.channel):
		return nil
	case len(mine) == 0:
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
	here, there string // what each side reads
}

// compare compares the peer's identity with this side's and with what this side
// wants. expected is the incarnation that this side wants to meet, theirs the
// one that the peer does.
func (s *side) compare(purpose Purpose, expected, theirs uint64) *mismatch {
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
	case theirs != 0 && theirs != self.Incarnation:
		return &mismatch{RefusedIncarnation,
			fmt.Sprintf("%016x was expected, this is %016x", theirs, self.Incarnation),
			fmt.Sprintf("%016x is there, %016x was expected", self.Incarnation, theirs)}
	}
	return nil
}

func (s *side) client(purpose Purpose, expect uint64) (*Session, *HandshakeError) {
	mine := s.hello()
	mine.purpose = purpose
	sent := s.local.Now()
	mine.clock = uint64(sent.UnixMicro())
	clientHello := mine.append(nil)
	if err := sendMessage(s.nc, msgClientHello, clientHello); err != nil {
		return nil, err
	}

	_, serverHello, err := s.read(msgServerHello)
	if err != nil {
		return nil, err
	}
	came := s.local.Now()
	if s.local.Heard != nil {
		s.local.Heard()
	}
	var theirs hello
	known, bad := theirs.parse(serverHello, func(low, high uint16) bool { return low == high && s.common(low, high) != 0 })
	if bad != nil {
		return nil, s.fail(RefusedMalformed, bad.Error())
	}
	if !known {
		return nil, s.fail(RefusedVersion, s.versions(theirs.min, theirs.max))
	}
	if theirs.purpose != purpose {
		return nil, s.fail(RefusedMalformed, "the server answers for another purpose")
	}
	if err := s.checkSecrets(&theirs); err != nil {
		return nil, err
	}
	if err := s.checkChannel(&theirs); err != nil {
		return nil, err
	}
	if err := s.share(&theirs); err != nil {
		return nil, err
	}
	s.agree(theirs.max, clientHello, serverHello)

	word := clientWord{id: s.local.Self, expect: expect, clock: uint64(came.UnixMicro())}
	proof, err := s.state(roleClient, word.append(nil))
	if err == nil {
		err = sendMessage(s.nc, msgProof, proof)
	}
	if err != nil {
		return nil, err
	}
	s.proof = proof
	accept, err := s.welcome()
	if err != nil {
		return nil, err
	}
	if m := s.compare(purpose, expect, 0); m != nil {
		return nil, s.fail(m.code, m.here) // the server has seen nothing of it
	}
	conn, err := s.secured(true, s.spoken(accept))
	if err != nil {
		return nil, err
	}
	return s.session(conn, &mine, &theirs, theirs.max,
		offset(clockDiff(theirs.clock, mine.clock), clockDiff(theirs.clock, word.clock)), came.Sub(sent)), nil
}

// spoken is the digest of all that was said, the server's statement included.
func (s *side) spoken(accept []byte) digest {
	return newDigest([]byte(proofDomain), s.said[:], s.proof, accept)
}

// welcome reads the server's answer to the client's proof, and with it the
// server's identity.
func (s *side) welcome() (message []byte, err *HandshakeError) {
	kind, message, err := s.read(msgAccept, msgDenial)
	if err != nil {
		return nil, err
	}
	role := roleServer
	if kind == msgDenial {
		role = roleRefusal
	}
	word, ok, err := s.hear(role, message)
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, s.fail(RefusedSecret, "the other side does not prove a secret that is accepted here")
	}
	s.proven = true
	if kind == msgDenial {
		return nil, parseRefusal(word)
	}
	var bad error
	if s.peer, bad = parseIdentity(word); bad != nil {
		return nil, s.fail(RefusedMalformed, bad.Error())
	}
	return message, nil
}

func (s *side) server(admit func(Identity, Purpose) error) (*Session, *HandshakeError) {
	_, clientHello, err := s.read(msgClientHello)
	if err != nil {
		return nil, err
	}
	came := s.micros()
	var theirs hello
	known, bad := theirs.parse(clientHello, func(low, high uint16) bool { return s.common(low, high) != 0 })
	if bad != nil {
		return nil, s.fail(RefusedMalformed, bad.Error()) // a stranger is not told
	}
	if !known {
		text := s.versions(theirs.min, theirs.max)
		return nil, s.refuse(RefusedVersion, text,
			fmt.Sprintf("versions %d to %d there, %d to %d here", s.local.MinVersion, s.local.MaxVersion, theirs.min, theirs.max))
	}
	version := s.common(theirs.min, theirs.max)
	if theirs.purpose == 0 || theirs.purpose >= purposeEnd {
		text := fmt.Sprintf("%v is unknown", theirs.purpose)
		return nil, s.refuse(RefusedPurpose, text, text)
	}
	if err := s.checkSecrets(&theirs); err != nil {
		return nil, err
	}
	if err := s.checkChannel(&theirs); err != nil {
		return nil, err
	}

	mine := s.hello()
	if err := s.share(&theirs); err != nil {
		return nil, err
	}
	mine.min, mine.max = version, version
	mine.purpose = theirs.purpose
	mine.clock = s.micros()
	serverHello := mine.append(nil)
	if err := sendMessage(s.nc, msgServerHello, serverHello); err != nil {
		return nil, err
	}
	s.agree(version, clientHello, serverHello)
	if _, s.proof, err = s.read(msgProof); err != nil {
		return nil, err
	}
	word, ok, err := s.hear(roleClient, s.proof)
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, s.refuse(RefusedSecret, "the other side does not prove a secret that is accepted here", "the secret is not accepted there")
	}
	s.proven = true
	var client clientWord
	if err := client.parse(word); err != nil {
		return nil, s.fail(RefusedMalformed, err.Error())
	}
	s.peer = client.id
	if m := s.compare(theirs.purpose, 0, client.expect); m != nil {
		return nil, s.refuse(m.code, m.here, m.there)
	}
	if admit != nil {
		if err := admit(client.id, theirs.purpose); err != nil {
			code, text := RefusedOther, err.Error()
			var refusal *HandshakeError
			if errors.As(err, &refusal) && refusal.Code != Broken {
				code, text = refusal.Code, refusal.Text
			}
			return nil, s.refuse(code, text, text)
		}
	}

	answer, err := s.state(roleServer, s.local.Self.append(nil))
	if err == nil {
		err = sendMessage(s.nc, msgAccept, answer)
	}
	if err != nil {
		return nil, s.failed(err)
	}
	conn, err := s.secured(false, s.spoken(answer))
	if err != nil {
		return nil, err
	}
	rtt := clockDiff(client.clock, theirs.clock) - clockDiff(mine.clock, came)
	return s.session(conn, &mine, &theirs, version,
		offset(clockDiff(theirs.clock, came), clockDiff(client.clock, mine.clock)), max(rtt, 0)), nil
}

func (s *side) session(conn net.Conn, mine, theirs *hello, version uint16, clockOffset, rtt time.Duration) *Session {
	return &Session{
		Conn: conn,
		Peer: s.peer, Purpose: mine.purpose, Version: version, Features: mine.features & theirs.features,
		ClockOffset: clockOffset, RTT: rtt,
	}
}

func (s *side) versions(low, high uint16) string {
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
func offset(there, back time.Duration) time.Duration { return there/2 + back/2 }
