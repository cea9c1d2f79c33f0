package node

import (
	"context"
	"fmt"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

const (
	serviceName = "cache.test"
	// registryLag is how long DNS and Discover lag behind the processes.
	registryLag = 30 * time.Second
	// quietPeriod exceeds every delay after which a node reports a failure.
	quietPeriod = 200 * time.Second
)

// A deployment is a set of processes that write to one log. Host i has the
// address hostAddr(i).
type deployment struct {
	t       *testing.T
	nw      *peercachetest.Network
	logs    clustertest.LogRecorder
	options []deployOption
	nodes   map[int]*peercache.Node // running nodes, by host
	started []*peercache.Node
	servers map[int]*http.Server // servers of mounted nodes, by host

	// mu guards the fields below.
	mu     sync.Mutex
	listed []string // addresses that DNS and Discover return
}

// A deployOption configures the node on host i.
type deployOption func(d *deployment, i int, cfg *peercache.Config)

func hostAddr(i int) string { return fmt.Sprintf("10.0.0.%d:7600", i+1) }

// seedSources are the ways in which a node can find its peers.
var seedSources = map[string]deployOption{
	"fixed addresses": func(_ *deployment, i int, cfg *peercache.Config) {
		for host := range max(i+1, 3) {
			cfg.Join = append(cfg.Join, hostAddr(host))
		}
	},
	"DNS": func(_ *deployment, _ int, cfg *peercache.Config) { cfg.Join = []string{serviceName + ":7600"} },
	"Discover": func(d *deployment, _ int, cfg *peercache.Config) {
		cfg.Discover = func(context.Context) ([]string, error) {
			d.mu.Lock()
			defer d.mu.Unlock()
			if len(d.listed) == 0 {
				return nil, &net.DNSError{Err: "no such host", Name: serviceName, IsNotFound: true}
			}
			return d.listed, nil
		}
	},
}

func newDeployment(t *testing.T, options ...deployOption) *deployment {
	d := &deployment{
		t: t, nw: peercachetest.NewNetwork(), options: options,
		nodes: make(map[int]*peercache.Node), servers: make(map[int]*http.Server),
	}
	t.Cleanup(func() { d.nw.Close() })
	d.nw.JitterAll(2*time.Millisecond, 1)
	d.publish()
	return d
}

// publish makes DNS and Discover return the given hosts.
func (d *deployment) publish(hosts ...int) {
	var addrs []string
	for _, i := range hosts {
		addrs = append(addrs, hostAddr(i))
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.listed = addrs
	d.nw.SetName(serviceName, addrs...)
}

func (d *deployment) hosts() []int { return slices.Sorted(maps.Keys(d.nodes)) }

// publishLater publishes the running hosts after registryLag.
func (d *deployment) publishLater() {
	hosts := d.hosts()
	timer := time.AfterFunc(registryLag, func() { d.publish(hosts...) })
	d.t.Cleanup(func() { timer.Stop() })
}

// start starts a node on host i, without waiting until it is ready.
func (d *deployment) start(i int, options ...deployOption) *peercache.Node {
	d.nw.Host(hostAddr(i)).Restart()
	cfg := clustertest.ListenAt(d.t, d.nw, hostAddr(i), peercache.Config{
		Name: fmt.Sprint("node-", i), Secret: "0123456789abcdef", MaxBytes: 64 << 20, Logger: d.logs.Logger(),
	})
	listener := cfg.Listener
	for _, option := range slices.Concat(d.options, options) {
		option(d, i, &cfg)
	}
	n := clustertest.StartNode(d.t, cfg)
	if cfg.Listener == nil {
		server := &http.Server{Handler: n}
		d.servers[i] = server
		d.t.Cleanup(func() { server.Close() })
		time.Sleep(3 * time.Second) // The application finishes its own start.
		go server.Serve(listener)
	}
	if cfg.Consensus != nil {
		clustertest.NewCache(d.t, n, peercache.Options[string]{Consistency: peercache.Linearizable})
	}
	d.nodes[i] = n
	d.started = append(d.started, n)
	d.publishLater()
	time.Sleep(time.Second)
	return n
}

// add starts nodes on the given hosts, and waits until all running nodes agree.
func (d *deployment) add(hosts ...int) {
	for _, i := range hosts {
		d.start(i)
	}
	clustertest.WaitAgreed(d.t, slices.Collect(maps.Values(d.nodes))...)
}

// stop shuts down the node on host i. The host then refuses connections.
func (d *deployment) stop(i int) {
	require.NoError(d.t, d.nodes[i].Shutdown(d.t.Context()))
	if server := d.servers[i]; server != nil {
		server.Close()
	}
	delete(d.nodes, i)
	d.publishLater()
	time.Sleep(time.Second)
}

// remove is like stop, but the host then drops all packets, like a deleted pod.
func (d *deployment) remove(i int) {
	d.stop(i)
	d.nw.Host(hostAddr(i)).Vanish()
}

// kill crashes the node on host i.
func (d *deployment) kill(i int) {
	d.nw.Host(hostAddr(i)).Crash()
	d.nodes[i].Close()
	delete(d.nodes, i)
}

// replaceHosts replaces the hosts 0 to 2 with the hosts 3 to 5.
func (d *deployment) replaceHosts() {
	for i := range 3 {
		d.add(i + 3)
		time.Sleep(10 * time.Second)
		d.remove(i)
	}
}

// restartHosts restarts the nodes on the hosts 0 to 2 in turn.
func (d *deployment) restartHosts() {
	for i := range 3 {
		d.stop(i)
		time.Sleep(time.Duration(i) * 10 * time.Second)
		d.add(i)
	}
}

// seedProblems returns the problems on the status page that concern seeds.
func (d *deployment) seedProblems() (problems []string) {
	for _, p := range d.nodes[d.hosts()[0]].Report(d.t.Context(), report.Options{}).Problems {
		if strings.Contains(p.Action, "Config.Join") {
			problems = append(problems, p.What)
		}
	}
	return problems
}

// requireOnly fails the test if the log has a record at Info level or above,
// except for joins, leaves and Info records with the given messages.
func (d *deployment) requireOnly(messages ...string) {
	messages = append(messages, `member joined"`, `member left"`, `memory limit chosen"`)
	for _, line := range d.logs.Matching() {
		isAllowed := func(message string) bool { return strings.Contains(line, `level=INFO msg="`+message) }
		assert.True(d.t, slices.ContainsFunc(messages, isAllowed), line)
	}
}

func mounted(_ *deployment, i int, cfg *peercache.Config) {
	cfg.Listener = nil
	cfg.Advertise = hostAddr(i)
}

// TestOrdinaryLifeLogsNoWarning checks every record at Info level and above, the
// status page and Stats.ConnsRejected while a healthy cluster starts and changes.
func TestOrdinaryLifeLogsNoWarning(t *testing.T) {
	for name, s := range map[string]struct {
		option deployOption
		run    func(d *deployment) // runs after a first start on the hosts 0 to 2
		info   []string            // further messages that are allowed at Info level
		// stale is true if later nodes have removed hosts among their fixed addresses.
		stale bool
	}{
		"first start":              {},
		"deploy to new addresses":  {run: (*deployment).replaceHosts, stale: true},
		"deploy to same addresses": {run: (*deployment).restartHosts},
		"deploy that reuses the address of another member": {run: func(d *deployment) {
			d.add(3)
			for i := range 3 {
				d.stop(i)
				d.add(i)
			}
			d.stop(3)
		}},
		"deploy of mounted nodes": {option: mounted, run: (*deployment).restartHosts, info: []string{"join delayed"}},
		"deploy with linearizable caches": {
			option: func(_ *deployment, _ int, cfg *peercache.Config) {
				cfg.Consensus = consensus.New(consensus.Options{})
			},
			run: (*deployment).restartHosts,
		},
		"deploy in two zones": {
			option: func(_ *deployment, i int, cfg *peercache.Config) { cfg.Zone = "aab"[i%3:][:1] },
			run:    (*deployment).replaceHosts, stale: true,
		},
		"deploy with a client": {run: func(d *deployment) {
			cfg := peercache.Config{
				Client: true, Secret: "0123456789abcdef", Join: []string{hostAddr(0), hostAddr(1), hostAddr(2)},
				DialContext: d.nw.Host("10.1.0.1").DialContext, Logger: d.logs.Logger(),
			}
			require.NoError(d.t, clustertest.StartNode(d.t, cfg).WaitReady(d.t.Context()))
			d.restartHosts()
		}},
		"restart after a crash": {info: []string{"member declared dead"}, run: func(d *deployment) {
			for i, downtime := range []time.Duration{0, 20 * time.Second} {
				d.kill(i)
				time.Sleep(downtime)
				d.add(i)
			}
		}},
		"scale up and down": {run: func(d *deployment) {
			d.add(3, 4)
			for i := 4; i > 0; i-- {
				d.remove(i)
			}
		}},
		"shut down all members": {run: func(d *deployment) {
			var wg sync.WaitGroup
			for _, n := range d.nodes {
				wg.Go(func() { n.Shutdown(d.t.Context()) })
			}
			wg.Wait()
			clear(d.nodes)
		}},
		"callers hang up": {run: hangUp},
	} {
		for source, seeds := range seedSources {
			t.Run(name+"/"+source, func(t *testing.T) {
				if name != "deploy to same addresses" || source != "DNS" {
					long.Medium(t)
				}
				clustertest.Bubble(t, func(t *testing.T) {
					d := newDeployment(t, seeds)
					if s.option != nil {
						d.options = append(d.options, s.option)
					}
					d.nw.Host(hostAddr(9)).Vanish()
					d.start(0) // The seeds are empty, then stale, then partial.
					d.publish(9)
					time.Sleep(5 * time.Second)
					d.publish(0, 9)
					d.add(1, 2)
					time.Sleep(registryLag)
					if s.run != nil {
						s.run(d)
					}
					if len(d.nodes) > 0 {
						assert.Empty(t, d.seedProblems())
					}
					time.Sleep(quietPeriod)

					info := slices.Clone(s.info)
					switch {
					case source != "fixed addresses":
						info = append(info, "not ready: waiting until a peer responds")
					case s.stale:
						info = append(info, "no member reachable", "failed to join seed")
					default:
						info = append(info, "no member reachable")
					}
					d.requireOnly(info...)
					assert.LessOrEqual(t, len(d.logs.Matching("no member reachable")), 1, "only node 0 is alone")
					if len(d.nodes) > 0 && !slices.Contains(info, "failed to join seed") {
						assert.Empty(t, d.seedProblems())
					}
					for _, n := range d.started {
						assert.Zero(t, n.Stats().ConnsRejected, n.String())
					}
				})
			})
		}
	}
}

// hangUp cancels each kind of call before it starts, while it waits for a peer,
// and while it waits for a query. Each second call overlaps with the first.
func hangUp(d *deployment) {
	source := &clustertest.Source{Delay: 150 * time.Millisecond}
	var caches []*peercache.Cache[string]
	for _, i := range d.hosts() {
		caches = append(caches, clustertest.NewCache(d.t, d.nodes[i], peercache.Options[string]{
			Load: source.Load, TTL: 5 * time.Second, StaleIfError: time.Hour,
		}))
		for j := range i {
			d.nw.Delay(hostAddr(i), hostAddr(j), 5*time.Millisecond)
		}
	}
	type cache = *peercache.Cache[string]
	for _, call := range []func(ctx context.Context, c cache, key string){
		func(ctx context.Context, c cache, key string) { c.Get(ctx, key) },
		func(ctx context.Context, c cache, key string) { c.GetMany(ctx, []string{key, key + "a", key + "b"}) },
		func(ctx context.Context, c cache, key string) {
			c.GetOrLoad(ctx, key, func(ctx context.Context) (string, error) { return source.Load(ctx, key) })
		},
		func(ctx context.Context, c cache, key string) { c.Refresh(ctx, key) },
		func(ctx context.Context, c cache, key string) { c.Set(ctx, key, "value") },
		func(ctx context.Context, c cache, key string) { c.Delete(ctx, key) },
		func(ctx context.Context, c cache, key string) { c.DeleteTag(ctx, key) },
		func(ctx context.Context, c cache, _ string) { c.Clear(ctx) },
	} {
		for _, after := range []time.Duration{0, 2 * time.Millisecond, 100 * time.Millisecond} {
			for i := range 6 {
				key := fmt.Sprint(i, after)
				if i%2 == 0 { // Let the call find a stale value.
					require.NoError(d.t, clustertest.Err(caches[0].Get(d.t.Context(), key)))
					time.Sleep(6 * time.Second)
				}
				var wg sync.WaitGroup
				for j := range 2 {
					ctx, cancel := context.WithCancel(d.t.Context())
					time.AfterFunc(after, cancel)
					wg.Go(func() { call(ctx, caches[(i+j)%3], key) })
					time.Sleep(after / 2)
				}
				wg.Wait()
			}
		}
	}
}

// TestFaultsAreLogged checks that each real fault causes a warning or an error in
// time, whichever way the nodes find each other.
func TestFaultsAreLogged(t *testing.T) {
	const round = clustertest.MaxSeedInterval + 5*time.Second
	// join starts a misconfigured node on host 2, next to a running cluster.
	join := func(change func(cfg *peercache.Config)) func(*deployment) {
		return func(d *deployment) {
			d.publish(0, 1, 2)
			d.add(0, 1)
			d.start(2, func(_ *deployment, _ int, cfg *peercache.Config) { change(cfg) })
		}
	}
	partition := func(d *deployment) {
		d.nw.Partition([]string{hostAddr(0), hostAddr(1)}, []string{hostAddr(2), hostAddr(3)})
	}
	for name, s := range map[string]struct {
		run    func(d *deployment)
		within time.Duration
		want   [][]string // words of each expected record
		never  string
		status string // part of a problem on the status page of host 0
	}{
		"wrong secret": {
			run: join(func(cfg *peercache.Config) { cfg.Secret = "fedcba9876543210" }),
			want: [][]string{
				{"ERROR", "node=node-2", "the cluster rejects this node", "secret mismatch"},
				{"WARN", "node=node-0", "incoming connection refused", "secret mismatch"},
			},
			never: `single-node cluster" node=node-2`,
		},
		"wrong cluster name": {
			run:  join(func(cfg *peercache.Config) { cfg.Path = "/other/" }),
			want: [][]string{{"WARN", "node=node-2", "Config.Path"}},
		},
		"two members advertise one address": {
			run: join(func(cfg *peercache.Config) { cfg.Advertise = hostAddr(0) }),
			want: [][]string{
				{"ERROR", "node=node-2", "Config.Advertise"},
				{"WARN", "node=node-0", "another process advertises this node's address"},
			},
		},
		"no seed responds": {
			run: func(d *deployment) {
				partition(d)
				d.start(0)
				d.publish(0, 2)
				time.AfterFunc(registryLag, func() { d.publish(0, 2) }) // follows the update of start
			},
			within: time.Minute,
			want:   [][]string{{"WARN", "no member reachable; running as a single-node cluster", "no response"}},
			status: "no response",
		},
		"no seed responds, and MinClusterSize is set": {
			run: func(d *deployment) {
				d.start(0, func(_ *deployment, _ int, cfg *peercache.Config) { cfg.MinClusterSize = 2 })
				d.publish(0, 2)
				time.AfterFunc(registryLag, func() { d.publish(0, 2) })
			},
			within: time.Minute,
			want:   [][]string{{"WARN", "no member reachable", "refused"}},
			never:  "single-node cluster",
		},
		"partition": {
			run: func(d *deployment) {
				d.publish(0, 1, 2, 3)
				d.add(0, 1, 2, 3)
				time.Sleep(registryLag)
				partition(d)
			},
			within: round,
			want: [][]string{
				{"WARN", "node=node-0", "failed to join seed", hostAddr(2)},
				{"WARN", "node=node-3", "failed to join seed", hostAddr(1)},
			},
			status: hostAddr(2),
		},
		"partition since the first start": {
			run: func(d *deployment) {
				partition(d)
				for i := range 4 {
					d.start(i)
				}
			},
			within: registryLag + 2*time.Minute + 2*round,
			want:   [][]string{{"node=node-0", "failed to join seed", hostAddr(2)}},
			status: hostAddr(2),
		},
		"crashed member does not return": {
			run: func(d *deployment) {
				d.add(0, 1, 2)
				time.Sleep(registryLag)
				d.kill(2)
			},
			within: 45*time.Second + 2*round,
			want:   [][]string{{"WARN", "node=node-0", "failed to join seed", hostAddr(2), "refused"}},
			status: hostAddr(2),
		},
	} {
		for source, seeds := range seedSources {
			t.Run(name+"/"+source, func(t *testing.T) {
				long.Medium(t)
				clustertest.Bubble(t, func(t *testing.T) {
					d := newDeployment(t, seeds)
					s.run(d)
					time.Sleep(s.within)
					for _, words := range s.want {
						assert.NotEmpty(t, d.logs.Matching(words...), "%q in %q", words, d.logs.Matching())
					}
					if s.never != "" {
						assert.Empty(t, d.logs.Matching(s.never))
					}
					if s.status == "" {
						return
					}
					assert.Contains(t, strings.Join(d.seedProblems(), "\n"), s.status)

					// The problem ends with its cause.
					d.nw.HealAll()
					if d.nodes[2] == nil {
						d.start(2)
					}
					time.Sleep(registryLag + round)
					assert.Empty(t, d.seedProblems())
					warnings := d.logs.Matching("level=WARN")
					time.Sleep(quietPeriod)
					assert.Equal(t, warnings, d.logs.Matching("level=WARN"))
				})
			})
		}
	}
}

// The members find a misconfigured node through their seeds, and must not let it displace the
// member whose address it advertises.
func TestNodeWithAddressOfMemberIsNotAdmitted(t *testing.T) {
	for source, seeds := range seedSources {
		t.Run(source, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				d := newDeployment(t, seeds)
				d.publish(0, 1, 2)
				d.add(0, 1)
				n := d.start(2, func(_ *deployment, _ int, cfg *peercache.Config) { cfg.Advertise = hostAddr(0) })
				time.Sleep(registryLag)
				d.nw.Host(hostAddr(0)).Pause() // No process responds at the address.
				time.Sleep(registryLag)
				d.nw.Host(hostAddr(0)).Resume()
				require.Len(t, n.Members(), 1)
				require.Empty(t, d.logs.Matching("member joined", `peer="node-2`))
				clustertest.WaitAgreed(t, d.nodes[0], d.nodes[1])
			})
		})
	}
}
