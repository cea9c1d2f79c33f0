package peer

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
)

const ms = time.Millisecond

// A script drives the state of one peer and one call in ticks of 10 ms, and records
// every decision together with its time.
type script struct {
	t *testing.T
	liveness
	thresholds
	call     *waitState
	now      time.Duration
	reported liveness
	log      []string
}

func newScript(t *testing.T, wait Wait) *script {
	return &script{
		t:       t,
		silence: 250 * ms, route: 500 * ms, hedgeDelay: 5 * ms, calls: 1, slowdown: 1,
		call: &waitState{Wait: wait},
	}
}

func (s *script) recordIf(happened bool, event any) {
	if happened {
		s.log = append(s.log, fmt.Sprint(s.now.Milliseconds(), " ", event))
	}
}

// run repeats a tick for the duration d, and checks the decisions in that time.
func (s *script) run(d time.Duration, k tick, want ...string) {
	s.t.Helper()
	for end := s.now + d; s.now < end; {
		s.now += 10 * ms
		s.advance(k)
		if s.call != nil {
			if err := s.call.advance(&s.liveness, k, &s.thresholds); err != nil {
				s.recordIf(true, map[error]string{ErrSilent: "ErrSilent", ErrNoReply: "ErrNoReply"}[err])
				s.call = nil
			}
		}
		ping, search := s.decide(&s.thresholds)
		s.recordIf(s.status != s.reported.status, []string{"responsive", "stalled", "silent"}[s.status])
		s.recordIf(s.relay != s.reported.relay && s.relay != nil, "relayed")
		s.recordIf(s.relay != s.reported.relay && s.relay == nil, "direct")
		s.recordIf(ping, "ping")
		s.recordIf(search, "search")
		s.reported = s.liveness
	}
	require.Equal(s.t, want, s.log)
	s.log = nil
}

var (
	nothing  = tick{ran: 10 * ms, quiet: 10 * ms}
	data     = tick{ran: 10 * ms, heard: true}
	transfer = tick{ran: 10 * ms, heard: true, transferring: true}
	lagging  = tick{ran: ms, quiet: ms}
)

func TestReadFromSilentPeer(t *testing.T) {
	s := newScript(t, Wait{Silence: 250 * ms, OnStall: func() {}})
	s.run(500*ms, nothing, "20 stalled", "20 ping", "250 ErrSilent", "250 silent", "250 search")
	s.searchEnded(nil, 250*ms)
	s.run(300*ms, nothing, "750 search")
	s.run(100*ms, data) // The kernel of a frozen process still accepts connections.
	s.pingAnswered()
	s.run(time.Second, nothing, "910 responsive")
}

func TestStallOutlastsConnection(t *testing.T) {
	s := newScript(t, Wait{OnStall: func() {}})
	s.run(20*ms, nothing, "20 stalled", "20 ping")
	s.pingFailed(false, &s.thresholds)
	s.run(20*ms, nothing)
	s.run(10*ms, data, "50 responsive")
}

func TestPatientCallSurvivesSilence(t *testing.T) {
	newScript(t, Wait{}).run(time.Minute, nothing, "250 ping", "300 search", "500 silent")
}

func TestSlowPeerAnswersPings(t *testing.T) {
	s := newScript(t, Wait{Silence: 250 * ms, Limit: 400 * ms})
	s.run(230*ms, nothing, "30 ping")
	s.pingAnswered()
	s.run(10*ms, data)
	s.run(200*ms, nothing, "270 ping", "400 ErrNoReply")
}

func TestLimitExcludesTransfers(t *testing.T) {
	s := newScript(t, Wait{Silence: 250 * ms, Limit: time.Second})
	s.run(time.Minute, transfer)
	s.run(time.Second, data, "61000 ErrNoReply", "61000 ping")
}

func TestObsoleteCallGetsItsSilence(t *testing.T) {
	s := newScript(t, Wait{Silence: 250 * ms, Obsolete: func() bool { return true }})
	s.run(time.Second, data, "250 ErrNoReply", "250 ping")
}

func TestLagIsNoSilence(t *testing.T) {
	newScript(t, Wait{Silence: 250 * ms, Limit: time.Second}).run(2*time.Second, lagging, "250 ping")
}

func TestDistantAndBusyPeersGetMoreTime(t *testing.T) {
	for want, given := range map[time.Duration]thresholds{
		250 * ms:  {latency: 100 * ms},
		300 * ms:  {latency: 200 * ms},
		500 * ms:  {latency: time.Minute},
		600 * ms:  {hedgeDelay: 200 * ms},
		350 * ms:  {calls: 101},
		2250 * ms: {calls: 1e6},
	} {
		given.silence = 250 * ms
		require.Equal(t, want, given.tolerated(250*ms))
	}
}

func TestOverloadDelaysRelays(t *testing.T) {
	s := newScript(t, Wait{})
	s.slowdown = 4
	s.run(time.Minute, nothing, "250 ping", "450 search", "1250 silent")
}

func TestRelayLifeCycle(t *testing.T) {
	s := newScript(t, Wait{})
	first := new(ring.Member)
	second := new(ring.Member)
	s.run(300*ms, nothing, "250 ping", "300 search")
	s.searchEnded(first, 250*ms)
	s.run(200*ms, nothing, "500 relayed")
	s.call = nil
	s.pingFailed(false, &s.thresholds)
	s.run(500*ms, nothing, "550 search", "1000 ping")

	s.relayFailed(first)
	s.run(10*ms, nothing, "1010 direct")
	s.searchEnded(second, 250*ms)
	s.run(10*ms, nothing, "1020 relayed")
	s.relayFailed(first) // a late report
	s.run(280*ms, nothing, "1260 search")

	s.pingAnswered()
	s.searchEnded(first, 250*ms) // a late result
	s.run(time.Second, nothing, "1310 direct")
}

// A dial on a distant link takes several times the tolerated silence.
func TestSlowDialAfterResetNeedsNoRelay(t *testing.T) {
	s := newScript(t, Wait{Silence: 250 * ms})
	s.pingFailed(false, &s.thresholds)
	s.run(100*ms, nothing, "50 ping", "50 search")
	s.searchEnded(new(ring.Member), 250*ms)
	for range 5 {
		s.run(10*ms, data)
		s.run(200*ms, nothing)
	}
}

func TestFailedDialUsesRelayAtOnce(t *testing.T) {
	s := newScript(t, Wait{})
	s.pingFailed(true, &s.thresholds)
	s.run(10*ms, nothing, "10 search")
	s.searchEnded(new(ring.Member), 250*ms)
	s.run(10*ms, nothing, "20 relayed")
}
