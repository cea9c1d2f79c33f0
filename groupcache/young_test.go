package groupcache

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// Many callers of one cold key in a process of a cluster that has just been started get one
// value, which was loaded once, whenever they begin.
func TestColdKeyInAYoungCluster(t *testing.T) {
	long.Test(t)
	sizes := []int{2, 3}
	for _, size := range sizes {
		for _, apart := range []time.Duration{0, 7 * time.Millisecond, 40 * time.Millisecond} {
			for _, asked := range []int{0, size - 1} {
				t.Run(fmt.Sprint(size, " processes, ", apart, " apart, asked ", asked), func(t *testing.T) {
					for begin := time.Duration(0); begin < 300*time.Millisecond; begin += 46 * time.Millisecond {
						synctest.Test(t, func(t *testing.T) {
							loads := coldKey(t, size, asked, apart, begin)
							if loads != 1 {
								t.Errorf("begin %v: %d loads", begin, loads)
							}
						})
					}
				})
			}
		}
	}
}

func coldKey(t *testing.T, size, asked int, apart, begin time.Duration) int64 {
	nw := peercachetest.NewNetwork()
	nw.DelayAll(time.Millisecond)
	var loads atomic.Int64
	getter := GetterFunc(func(_ context.Context, _ string, dest Sink) error {
		n := loads.Add(1)
		time.Sleep(30 * time.Millisecond)
		return dest.SetString(fmt.Sprint("value ", n))
	})
	processes := make([]*process, size)
	var starts sync.WaitGroup
	started := make(chan struct{})
	for i := range processes {
		starts.Go(func() {
			time.Sleep(time.Duration(i) * apart)
			processes[i] = startProcess(t, nw, i, urls(size)...)
			processes[i].group = processes[i].r.newGroup("cold", 8<<20, getter, GroupOptions{})
			if i == asked {
				close(started)
			}
		})
	}
	<-started
	time.Sleep(begin)
	var wait sync.WaitGroup
	for caller := range 40 {
		wait.Go(func() {
			time.Sleep(time.Duration(caller) * 3 * time.Millisecond)
			_, err := processes[asked].get("key")
			require.NoError(t, err)
		})
	}
	wait.Wait()
	starts.Wait()
	return loads.Load()
}
