package memnet_test

import (
	"context"
	"fmt"
	"net"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/peercachetest/memnet"
)

func TestCutStallsBothWays(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		write(t, a, "arrived ")
		nw.Cut(hostA, hostB)
		write(t, a, "stalled")
		write(t, b, "too")
		wantRead(t, b, "arrived ")
		wantNoData(t, b)
		wantNoData(t, a)
		nw.Heal(hostA, hostB)
		wantRead(t, b, "stalled")
		wantRead(t, a, "too")
	})
}

func TestCutLeavesOtherLinksAlone(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		nw.Cut(hostA, "10.0.0.3")
		nw.CutOneWay("10.0.0.3", hostB)
		write(t, a, "x")
		wantRead(t, b, "x")
	})
}

func TestCutTakesHostAndPort(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		nw.Cut(hostA+":1", hostB+":2")
		write(t, a, "x")
		wantNoData(t, b)
	})
}

func TestCutFillsTheBuffer(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		nw.SetBuffer(100)
		a, b := connect(t, nw)
		nw.CutOneWay(hostA, hostB)
		w := start(func() error {
			_, err := a.Write(make([]byte, 101))
			return err
		})
		w.wantWaiting(t)
		time.Sleep(24 * time.Hour)
		w.wantWaiting(t)
		nw.HealAll()
		wantRead(t, b, string(make([]byte, 101)))
		require.NoError(t, w.wantDone(t))
	})
}

func TestCutOneWayLetsTheOtherWayThrough(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		nw.CutOneWay(hostA, hostB)
		write(t, a, "stalled")
		write(t, b, "through")
		wantRead(t, a, "through")
		wantNoData(t, b)
		nw.Heal(hostB, hostA) // argument order does not matter
		wantRead(t, b, "stalled")
	})
}

func TestCutHidesCloses(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		c, d := connect(t, nw)
		nw.Cut(hostA, hostB)
		write(t, a, "bye")
		require.NoError(t, a.Close())
		wantNoData(t, b)
		write(t, b, "anybody there?")
		// When both ends close, the connection is released despite the cut.
		require.NoError(t, c.Close())
		require.NoError(t, d.Close())
		require.Equal(t, 1, nw.Open())
		nw.HealAll()
		wantRead(t, b, "bye")
		wantEOF(t, b)
		wantWriteError(t, b, syscall.EPIPE)
	})
}

func TestPartition(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		hosts := []string{"n1", "n2", "n3", "n4", "outside"}
		conns := make(map[[2]string][2]net.Conn)
		for _, to := range hosts {
			ln := listen(t, nw, to+":1")
			for _, from := range hosts {
				c := dial(t, nw.Host(from), to+":1")
				d, err := ln.Accept()
				require.NoError(t, err)
				conns[[2]string{from, to}] = [2]net.Conn{c, d}
			}
		}
		connected := func(from, to string) bool {
			c := conns[[2]string{from, to}]
			write(t, c[0], "x")
			require.NoError(t, c[1].SetReadDeadline(time.Now().Add(time.Millisecond)))
			n, _ := c[1].Read(make([]byte, 100))
			return n > 0
		}
		side := map[string]int{"n1": 1, "n2": 1, "n3": 2, "n4": 2}
		nw.Cut("n1", "n2") // Partition heals this link within a group
		nw.Partition([]string{"n1", "n2"}, []string{"n3", "n4"})
		for _, from := range hosts {
			for _, to := range hosts {
				want := side[from] == side[to] || side[from] == 0 || side[to] == 0
				require.Equal(t, want, connected(from, to), "%s to %s", from, to)
			}
		}
		nw.HealAll()
		time.Sleep(2 * time.Second) // wait for retransmissions
		for _, from := range hosts {
			for _, to := range hosts {
				require.True(t, connected(from, to), "%s to %s", from, to)
			}
		}
	})
}

func TestDelay(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		nw.Delay(hostA, hostB, 50*time.Millisecond)
		startTime := time.Now()
		write(t, a, "slow")
		write(t, b, "fast")
		wantRead(t, a, "fast")
		require.Zero(t, time.Since(startTime))
		wantRead(t, b, "slow")
		require.Equal(t, 50*time.Millisecond, time.Since(startTime))
		require.NoError(t, a.Close())
		wantEOF(t, b)
		require.Equal(t, 100*time.Millisecond, time.Since(startTime))
	})
}

func TestLowerDelayDoesNotReorder(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		startTime := time.Now()
		nw.Delay(hostA, hostB, time.Second)
		write(t, a, "first ")
		nw.Delay(hostA, hostB, -1)
		write(t, a, "second")
		require.NoError(t, a.Close())
		wantRead(t, b, "first second")
		wantEOF(t, b)
		require.Equal(t, time.Second, time.Since(startTime))
	})
}

func TestInFlightBytesArriveSeparately(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		nw.DelayAll(time.Second)
		startTime := time.Now()
		for range 5 {
			write(t, a, "x")
			time.Sleep(100 * time.Millisecond)
		}
		for i := range 5 {
			wantRead(t, b, "x")
			require.Equal(t, time.Second+time.Duration(i)*100*time.Millisecond, time.Since(startTime))
		}
	})
}

func TestDelayAllReplacesDelays(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		nw.Delay(hostA, hostB, time.Hour)
		nw.DelayAll(time.Second)
		startTime := time.Now()
		a, b := connect(t, nw) // the handshake takes two seconds
		write(t, a, "x")
		wantRead(t, b, "x")
		require.Equal(t, 3*time.Second, time.Since(startTime))
	})
}

// A cut drops data in flight. After the link heals, the data incurs the full
// delay again.
func TestCutDuringADelay(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		nw.SetRetransmission(false)
		a, b := connect(t, nw)
		nw.Delay(hostA, hostB, time.Second)
		cut := func() { nw.Cut(hostA, hostB) }
		// Cut at the instant of arrival, both before and after the delivery
		// timer is set.
		time.AfterFunc(time.Second, cut)
		write(t, a, "arrives")
		time.AfterFunc(time.Second, cut)
		time.Sleep(500 * time.Millisecond)
		write(t, a, "stalls")
		time.Sleep(time.Second)
		wantRead(t, b, "arrives")
		wantNoData(t, b)
		healed := time.Now()
		nw.Heal(hostA, hostB)
		nw.Heal(hostA, hostB)
		wantRead(t, b, "stalls")
		require.Equal(t, time.Second, time.Since(healed))
	})
}

func TestReset(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		other := dial(t, nw.Host("10.0.0.3"), listen(t, nw, hostB+":0").Addr().String())
		write(t, a, "lost")
		r := start(func() error {
			_, err := a.Read(make([]byte, 1))
			return err
		})
		r.wantWaiting(t)
		nw.Cut(hostA, hostB) // Reset works even on a cut link
		nw.Reset(hostB, hostA)
		wantOpError(t, r.wantDone(t), "read", syscall.ECONNRESET)
		wantReadError(t, b, syscall.ECONNRESET)
		wantWriteError(t, a, syscall.ECONNRESET)
		wantWriteError(t, b, syscall.ECONNRESET)
		nw.Heal(hostA, hostB)
		require.NoError(t, a.Close())
		wantReadError(t, b, syscall.ECONNRESET)
		require.NoError(t, b.Close())
		write(t, other, "not touched")

		a, b = connect(t, nw)
		write(t, a, "anew")
		wantRead(t, b, "anew")
		nw.Reset("x", "y") // unknown hosts are ignored
	})
}

// Jitter reorders data across connections, but not within a connection.
func TestJitterKeepsTheOrderWithinAConnection(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		const count = 200
		nw.JitterAll(10*time.Millisecond, 1)
		var arrived []byte // connection ID of each byte, in arrival order
		a, b := connect(t, nw)
		c, d := connect(t, nw)
		var mu sync.Mutex
		readAll := func(conn net.Conn, mark byte) *call {
			return start(func() error {
				buf := make([]byte, 1)
				for i := range count {
					if _, err := conn.Read(buf); err != nil || buf[0] != byte(i) {
						return fmt.Errorf("byte %d is %d: %v", i, buf[0], err) //nolint:errorlint // err may be nil
					}
					mu.Lock()
					arrived = append(arrived, mark)
					mu.Unlock()
				}
				return nil
			})
		}
		first := readAll(b, 1)
		second := readAll(d, 2)
		for i := range count {
			write(t, a, string([]byte{byte(i)}))
			write(t, c, string([]byte{byte(i)}))
			time.Sleep(15 * time.Millisecond)
		}
		require.NoError(t, first.wantDone(t))
		require.NoError(t, second.wantDone(t))
		overtaken := 0
		for i := 0; i < 2*count; i += 2 {
			if arrived[i] == 2 {
				overtaken++
			}
		}
		require.Greater(t, overtaken, count/4)
		require.Less(t, overtaken, 3*count/4)
	})
}

// Resets breaks existing connections and refuses dials between two hosts,
// without affecting other hosts.
func TestResetsRefusesDialsOfOneLink(t *testing.T) {
	bubble(t, func(t *testing.T, nw *memnet.Network) {
		a, b := connect(t, nw)
		listener, err := nw.Listen(addrB)
		require.NoError(t, err)
		defer listener.Close()
		nw.Resets(hostB, hostA, true)
		wantReadError(t, a, syscall.ECONNRESET)
		wantReadError(t, b, syscall.ECONNRESET)
		_, err = nw.Host(hostA).DialContext(context.Background(), "tcp", addrB)
		wantOpError(t, err, "dial", syscall.ECONNREFUSED)
		require.NoError(t, dial(t, nw.Host("other"), addrB).Close())
		nw.Resets(hostA, hostB, false)
		require.NoError(t, dial(t, nw.Host(hostA), addrB).Close())
	})
}
