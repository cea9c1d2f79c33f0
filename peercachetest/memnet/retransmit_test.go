package memnet_test

import (
	"io"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/peercachetest/memnet"
)

// Data stalled by a cut arrives at the first retransmission after the link
// heals, following exponential backoff.
func TestRetransmission(t *testing.T) {
	for _, c := range []struct{ cut, again time.Duration }{
		{100 * time.Millisecond, 200 * time.Millisecond},
		{time.Second, 1400 * time.Millisecond},
		{5 * time.Second, 6200 * time.Millisecond},
		{20 * time.Second, 25400 * time.Millisecond},
		{60 * time.Second, 102200 * time.Millisecond},
		// the backoff is capped at two minutes
		{5 * time.Minute, 324600 * time.Millisecond},
		{6 * time.Minute, 444600 * time.Millisecond},
	} {
		bubble(t, func(t *testing.T, nw *memnet.Network) {
			a, b := connect(t, nw)
			nw.Cut(hostA, hostB)
			startTime := time.Now()
			write(t, a, "lost ")
			time.Sleep(c.cut / 2)
			write(t, a, "waits ")
			time.Sleep(c.cut - c.cut/2)
			nw.Heal(hostA, hostB)
			write(t, a, "behind")
			wantRead(t, b, "lost waits behind")
			require.Equal(t, c.again, time.Since(startTime), "cut lasting %v", c.cut)
			write(t, a, "goes at once")
			wantRead(t, b, "goes at once")
			require.Equal(t, c.again, time.Since(startTime))
		})
	}
}

func TestRetransmissionOfInFlightData(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		nw.DelayAll(50 * time.Millisecond)
		a, b := connect(t, nw)
		write(t, a, "lost")
		time.Sleep(20 * time.Millisecond)
		nw.CutOneWay(hostA, hostB)
		cut := time.Now()
		time.Sleep(time.Second)
		nw.Heal(hostA, hostB)
		wantRead(t, b, "lost")
		// The initial retransmission timeout is 300 ms, including the round
		// trip.
		require.Equal(t, 2100*time.Millisecond+50*time.Millisecond, time.Since(cut))
	})
}

// Retransmission backoff does not affect idle connections or new connections.
func TestRetransmissionIsPerConnection(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		quiet, other := connect(t, nw)
		nw.Cut(hostA, hostB)
		write(t, a, "lost")
		time.Sleep(time.Minute)
		nw.Heal(hostA, hostB)
		healed := time.Now()
		write(t, quiet, "quiet")
		wantRead(t, other, "quiet")
		fresh, end := connect(t, nw)
		write(t, fresh, "fresh")
		wantRead(t, end, "fresh")
		require.Equal(t, 1, nw.Waiting(hostB, hostA))
		write(t, b, "the other way")
		wantRead(t, a, "the other way")
		require.Zero(t, time.Since(healed))
		wantRead(t, b, "lost")
		require.NotZero(t, time.Since(healed))
		require.Zero(t, nw.Waiting(hostA, hostB))
	})
}

// Lost acknowledgements also stall the sender, after one retransmission
// timeout.
func TestRetransmissionWithoutAcknowledgements(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		nw.CutOneWay(hostB, hostA)
		startTime := time.Now()
		for range 4 {
			write(t, a, "first")
			wantRead(t, b, "first")
			time.Sleep(50 * time.Millisecond)
		}
		write(t, a, "stuck")
		wantNoData(t, b)
		time.Sleep(10 * time.Second)
		nw.Heal(hostB, hostA)
		wantRead(t, b, "stuck")
		require.Equal(t, 12600*time.Millisecond, time.Since(startTime))
	})
}

// The backoff continues if a second cut occurs before the retransmission.
func TestRetransmissionAfterTwoCuts(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		nw.Cut(hostA, hostB)
		startTime := time.Now()
		write(t, a, "x")
		time.Sleep(10 * time.Second) // the next retransmission is at 12.6 s
		nw.Heal(hostA, hostB)
		time.Sleep(time.Second)
		nw.CutOneWay(hostB, hostA)
		time.Sleep(5 * time.Second) // the next retransmission is at 25.4 s
		nw.Heal(hostB, hostA)
		wantRead(t, b, "x")
		require.Equal(t, 25400*time.Millisecond, time.Since(startTime))
	})
}

func TestRetransmissionSwitchedOff(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		nw.SetRetransmission(false)
		a, b := connect(t, nw)
		nw.CutOneWay(hostA, hostB)
		write(t, a, "stalled")
		time.Sleep(time.Minute)
		for range 10 {
			write(t, b, "through")
			wantRead(t, a, "through")
			time.Sleep(time.Second)
		}
		healed := time.Now()
		nw.HealAll()
		wantRead(t, b, "stalled")
		require.Zero(t, time.Since(healed))
	})
}

func setUserTimeout(t *testing.T, c net.Conn, d time.Duration) {
	t.Helper()
	require.NoError(t, c.(interface{ SetUserTimeout(time.Duration) error }).SetUserTimeout(d))
}

func TestUserTimeout(t *testing.T) {
	for name, cut := range map[string]func(*memnet.Network){
		"forward":  func(nw *memnet.Network) { nw.CutOneWay(hostA, hostB) },
		"reverse":  func(nw *memnet.Network) { nw.CutOneWay(hostB, hostA) },
		"vanished": func(nw *memnet.Network) { nw.Host(hostB).Vanish() },
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T, nw *memnet.Network) {
				a, b := connect(t, nw)
				setUserTimeout(t, a, 3*time.Second)
				write(t, a, "arrives")
				time.Sleep(time.Hour)
				cut(nw)
				time.Sleep(time.Hour) // an idle connection does not time out
				startTime := time.Now()
				write(t, a, "unanswered")
				wantReadError(t, a, syscall.ETIMEDOUT)
				require.Equal(t, 3*time.Second, time.Since(startTime))
				wantWriteError(t, a, syscall.ETIMEDOUT)
				if name == "vanished" {
					return
				}
				nw.HealAll()
				_, err := io.ReadAll(b)
				require.ErrorIs(t, err, syscall.ECONNRESET)
			})
		})
	}
}

func TestUserTimeoutChangedWhileUnacked(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, _ := connect(t, nw)
		nw.Cut(hostA, hostB)
		write(t, a, "x")
		setUserTimeout(t, a, 3*time.Second)
		time.Sleep(2 * time.Second)
		setUserTimeout(t, a, 0)
		time.Sleep(time.Hour)
		write(t, a, "still there")
		setUserTimeout(t, a, time.Second)
		time.Sleep(time.Nanosecond)
		wantWriteError(t, a, syscall.ETIMEDOUT)
	})
}

// The user timeout does not fire if data is acknowledged in time.
func TestUserTimeoutThatIsNotReached(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		setUserTimeout(t, a, 3*time.Second)
		for range 10 {
			nw.Cut(hostA, hostB)
			write(t, a, "x")
			time.Sleep(1200 * time.Millisecond)
			nw.Heal(hostA, hostB)
			wantRead(t, b, "x")
		}
		time.Sleep(time.Hour)
		write(t, a, "x")
		wantRead(t, b, "x")
	})
}
