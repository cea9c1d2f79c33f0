package main

// This file is the specification of metrics/alerts.yml. Each scenario runs a service in virtual
// time (service_test.go), and scrapes each pod at its own offset (monitor_test.go). promtool then
// evaluates the rules for scrape intervals of 15, 30 and 60 seconds. To run one scenario:
//
//	PEERCACHE_TESTS=long go test -run TestAlerts/rolling_deploy

import (
	"context"
	"fmt"
	"hash/fnv"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/report"
)

// A scenario is an event in the life of a service, and the alerts that it may raise.
type scenario struct {
	name  string
	setUp func(*settings)
	event func(*service) // returns when the event or the fault has ended

	// The alert in fires must start within the given time after the start of the event, and keep
	// firing until the event ends. labels selects its instance. If fires and mayFire are empty,
	// the status page must also show no problem a minute after the event, and no error at all.
	fires  string
	labels string
	within time.Duration
	// mayFire lists the other alerts that the event justifies.
	mayFire []string

	// hasYesterday adds the series of the previous day, on which the event did not happen.
	hasYesterday bool
}

const minute = time.Minute

// endsWithin is the time in which each alert must end after its cause has ended.
var endsWithin = map[string]time.Duration{
	"Partition":        2 * minute,
	"UnderReplicated":  2 * minute,
	"ClockSkew":        2 * minute,
	"MemberOverloaded": 3 * minute,
	"MemberFails":      4 * minute,
	"LoadsFail":        4 * minute,
	"ValueErrors":      6 * minute,
	"ServingStale":     3 * minute,
	"HitRatioFell":     16 * minute,
	"TooSmall":         16 * minute,
	"EarlyEvictions":   11 * minute,
	"TagOverflow":      16 * minute,
	"NoLease":          2 * minute,
	"WritesPartial":    11 * minute,
	"WritesDelayed":    6 * minute,
}

// The alerts about members that do not respond. None of them is critical.
var unresponsive = []string{"MemberFails", "WritesPartial", "WritesDelayed"}

var ordinaryLife = []scenario{
	{name: "first start", setUp: withGroup(3), event: func(*service) {}},
	{name: "rolling deploy of 3 pods", setUp: withGroup(3), event: deployIn(85 * time.Second)},
	{name: "rolling deploy of 8 pods", setUp: withSize(8), event: deployIn(85 * time.Second)},
	{name: "slow rolling deploy", setUp: withGroup(5), event: deployIn(11 * minute)},
	{name: "deploys without a break", event: func(s *service) {
		for range 5 {
			s.deploy(s.running(), oldRelease, 130*time.Second)
		}
	}},
	{name: "deploy with one copy", setUp: func(s *settings) { s.copies = 1 }, event: deployIn(85 * time.Second)},
	{name: "deploy without traffic", event: deployIn(85 * time.Second), setUp: func(s *settings) {
		s.linearizable = true
		s.hasClient = true
		s.initial.requestEvery = 0
	}},
	{name: "deploy that changes a type", setUp: withManyRows, event: func(s *service) {
		s.deploy(s.running(), newRelease, 85*time.Second)
		time.Sleep(12 * minute)
	}},
	{name: "rollback", setUp: withManyRows, event: func(s *service) {
		s.deploy(s.running()[:2], newRelease, 3*minute)
		s.deploy(s.running()[1:], oldRelease, minute)
		time.Sleep(12 * minute)
	}},
	{name: "scaling up and down", setUp: withGroup(3), event: func(s *service) {
		// The newest pods go first, so the same routing table keeps coming back.
		for _, d := range []time.Duration{20 * time.Second, minute, 3 * minute} {
			s.add(3, oldRelease)
			time.Sleep(d)
			s.remove(s.running()[3:]...)
			time.Sleep(d)
		}
	}},
	{name: "hang-ups during GetOrLoad", event: hangUps(0.2, 100*time.Millisecond, 0)},
	{name: "hang-ups during Get", setUp: withCacheLoader, event: hangUps(0.2, 100*time.Millisecond, 0)},
	{name: "hang-ups during GetManyOrLoad", event: hangUps(0.03, 100*time.Millisecond, 50), hasYesterday: true},
	{name: "hang-ups during GetMany", setUp: withCacheLoader, event: hangUps(0.03, 100*time.Millisecond, 50)},
	{name: "hang-ups during writes", event: hangUps(0.2, 700*time.Microsecond, 0)},
	{name: "cold cache", hasYesterday: true, setUp: withManyRows, event: func(s *service) {
		require.NoError(s.t, s.pods[0].clear(s.t.Context()))
		time.Sleep(25 * minute)
	}},
	{name: "full cache that keeps its hot rows", setUp: withLittleMemory, event: func(s *service) {
		time.Sleep(25 * minute)
		stats, _ := s.pods[0].node.CacheStats("rows")
		require.Greater(s.t, stats.Evictions, int64(1000))
	}},
	{name: "night", hasYesterday: true, setUp: withGroup(3), event: func(s *service) {
		// The only visitors read cold rows.
		s.during(20*minute, func(c *conditions) { c.requestEvery = 0 })
		s.during(time.Second, func(c *conditions) {
			c.requestEvery = 10 * time.Second
			c.coldShare = 1
		})
		s.during(15*minute, func(c *conditions) { c.requestEvery = 0 })
	}},
}

var faults = slices.Concat([]scenario{
	{name: "kill -9", setUp: withGroup(3), mayFire: unresponsive, event: func(s *service) {
		leader := s.pods[0].node.ConsensusStats().Leader
		s.kill(s.pods[slices.IndexFunc(s.pods, func(p *pod) bool { return p.node.Self().Name == leader.Name })])
		time.Sleep(20 * time.Second)
		s.add(1, oldRelease)
	}},
	{name: "database fails briefly", mayFire: []string{"ServingStale"}, event: func(s *service) {
		s.during(20*time.Second, func(c *conditions) { c.queryErr = errDatabase })
		s.during(6*minute, func(c *conditions) { c.requestEvery = 0 })
	}},
	{name: "partition", fires: "Partition", mayFire: unresponsive, event: func(s *service) {
		s.cluster.Network.Partition(s.cluster.Hosts(0), s.cluster.Hosts(1, 2))
		time.Sleep(7 * minute)
		s.cluster.Network.HealAll()
	}},
	{name: "partition during deploys", fires: "Partition", mayFire: unresponsive, event: partitionAndDeploy(1)},
	// Over a minute can pass between the last scrape of a pod and the first scrape of its successor.
	{name: "partition during restarts", fires: "Partition", mayFire: unresponsive, event: partitionAndDeploy(2)},
	{
		name: "crash and slow links", fires: "UnderReplicated", within: 16 * minute, mayFire: unresponsive,
		// With the default timeout, the survivors would keep declaring each other dead on such links.
		setUp: func(s *settings) { s.heartbeatTimeout = 2 * minute },
		event: func(s *service) {
			// Each survivor must copy about 36 MB, which takes at least 25 minutes.
			s.during(2*minute, func(c *conditions) {
				c.coldShare = 1
				c.rowBytes = 900 << 10
			})
			s.limitLinks(24 << 10)
			s.kill(s.pods[0])
			s.during(15*minute, func(c *conditions) { c.requestEvery = 0 })
			s.limitLinks(0)
		},
	},
	{
		name: "queries that ignore their contexts", fires: "LoadsFail", labels: `cache="rows"`, within: 8 * minute,
		event: func(s *service) {
			recovered := make(chan struct{})
			s.during(8*minute, func(c *conditions) { c.queriesWaitFor = recovered })
			close(recovered)
		},
	},
	{name: "wrong clock", fires: "ClockSkew", labels: `peer="node-1"`, within: 4 * minute, event: func(s *service) {
		clustertest.SetClock(s.cluster, 1, 2*time.Second)
		time.Sleep(5 * minute)
		clustertest.SetClock(s.cluster, 1, 0)
	}},
	{
		name: "overloaded member", fires: "MemberOverloaded", labels: `peer="node-1"`, within: 4 * minute,
		mayFire: unresponsive, setUp: withSize(4),
		event: func(s *service) {
			stop := clustertest.Overload(s.t, s.cluster, 1, 250*time.Millisecond)
			time.Sleep(5 * minute)
			stop()
		},
	},
	{
		// The slow member's own requests fail too, so the alert names all members.
		name: "slow member", fires: "MemberFails", within: 7 * minute,
		mayFire: unresponsive, setUp: withShortTimeouts, event: slowMember,
	},
	{
		name: "slow network and a healthy database", mayFire: unresponsive, setUp: withShortTimeouts,
		event: func(s *service) {
			s.cluster.Network.DelayAll(40 * time.Millisecond)
			time.Sleep(8 * minute)
			s.cluster.Network.DelayAll(0)
		},
	},
	{
		name: "slow replica", fires: "WritesPartial", within: 3 * minute,
		mayFire: unresponsive, setUp: withShortTimeouts, event: slowMember,
	},
	{name: "member that keeps freezing", fires: "WritesDelayed", within: 18 * minute, mayFire: unresponsive,
		event: func(s *service) {
			for range 40 {
				s.freezeHolder(1)
				time.Sleep(30 * time.Second)
			}
		},
	},
	{
		name: "expired rows and a failing database", fires: "ServingStale", labels: `cache="rows"`, within: 8 * minute,
		mayFire: []string{"LoadsFail"},
		setUp: func(s *settings) {
			s.ttl = 30 * time.Second
			s.staleIfError = time.Hour
		},
		event: func(s *service) { s.during(9*minute, func(c *conditions) { c.queryErr = errDatabase }) },
	},
	{
		name: "rows that are too large", fires: "ValueErrors", labels: `cache="rows",reason="size"`,
		within: 12 * minute, setUp: func(s *settings) { s.maxValueBytes = 8 << 10 },
		event: func(s *service) { s.during(13*minute, func(c *conditions) { c.rowBytes = 16 << 10 }) },
	},
	{
		name: "releases with different types", fires: "ValueErrors", labels: `cache="rows",reason="decode"`,
		within: 13 * minute, setUp: withManyRows,
		event: func(s *service) {
			s.add(1, newRelease)
			time.Sleep(14 * minute)
			s.remove(s.pods[3])
		},
	},
	{
		name: "keys that have changed", fires: "HitRatioFell", labels: `cache="rows"`, within: 25 * minute,
		hasYesterday: true,
		event:        func(s *service) { s.during(26*minute, func(c *conditions) { c.coldShare = 0.9 }) },
	},
	{
		name: "too many hot rows", fires: "TooSmall", labels: `cache="rows"`, within: 25 * minute,
		setUp: withLittleMemory,
		event: func(s *service) { s.during(26*minute, func(c *conditions) { c.hotRows = 5000 }) },
	},
	{
		name: "too many sessions", fires: "EarlyEvictions", labels: `cache="sessions"`, within: 4 * minute,
		setUp: withLittleMemory,
		event: func(s *service) {
			s.during(5*minute, func(c *conditions) {
				c.sessions = 100_000
				c.sessionBytes = 8 << 10
			})
			require.NoError(s.t, s.pods[0].sessionCache.Clear(s.t.Context()))
		},
	},
	{
		name: "many tags deleted during a freeze", fires: "TagOverflow", within: 3 * minute,
		mayFire: unresponsive, setUp: withLittleMemory,
		event: func(s *service) {
			s.cluster.Pause(2)
			time.Sleep(clustertest.FailureDetectionTime)
			for i := range 2000 {
				require.NoError(s.t, s.pods[0].sessionCache.DeleteTag(s.t.Context(), fmt.Sprint("tag-", i)))
			}
			s.cluster.Resume(2)
			time.Sleep(3 * minute)
		},
	},
	{
		name: "voters that cannot reach each other", fires: "NoLease", within: 4 * minute, setUp: withGroup(3),
		mayFire: append([]string{"Partition"}, unresponsive...),
		event: func(s *service) {
			s.cluster.Network.Partition(s.cluster.Hosts(0), s.cluster.Hosts(1, 2))
			time.Sleep(5 * minute)
			s.cluster.Network.HealAll()
		},
	},
}, databaseFaults())

// databaseFaults returns the faults of the database, for both kinds of loader. Each must page, and
// must raise no alert about members.
func databaseFaults() (all []scenario) {
	changes := map[string]func(*conditions){
		"failing database": func(c *conditions) { c.queryErr = errDatabase },
		"slow database":    func(c *conditions) { c.queryTime = 2 * c.timeout },
		"hung database":    func(c *conditions) { c.queryTime = time.Hour },
		"slow database without deadlines": func(c *conditions) {
			c.queryTime = 10 * time.Second
			c.timeout = 0
			c.hangUpShare = 1
			c.hangUpAfter = 3 * time.Second
		},
		"hung database without deadlines": func(c *conditions) {
			c.queryTime = time.Hour
			c.timeout = 0
			c.hangUpShare = 1
			c.hangUpAfter = 3 * time.Second
		},
	}
	loaders := map[string]func(*settings){
		"GetOrLoad":          func(*settings) {},
		"GetOrLoad,MaxLoads": func(s *settings) { s.maxLoads = 1 },
		"Load":               withCacheLoader,
		"Load,MaxLoads": func(s *settings) {
			s.cacheLoader = true
			s.maxLoads = 1
		},
	}
	for fault, change := range changes {
		for loader, setUp := range loaders {
			all = append(all, scenario{
				name: fault + "," + loader, fires: "LoadsFail", labels: `cache="rows",severity="critical"`,
				within: 7 * minute, setUp: setUp, event: func(s *service) { s.during(7*minute, change) },
			})
		}
	}
	return all
}

func withSize(pods int) func(*settings) { return func(s *settings) { s.size = pods } }

func withGroup(pods int) func(*settings) {
	return func(s *settings) {
		s.size = pods
		s.linearizable = true
	}
}

func withCacheLoader(s *settings) { s.cacheLoader = true }

func withShortTimeouts(s *settings) { s.initial.timeout = 100 * time.Millisecond }

// withManyRows makes it take minutes until every hot row has been read again.
func withManyRows(s *settings) { s.initial.hotRows = 500 }

func withLittleMemory(s *settings) {
	s.maxBytes = 2 << 20
	s.initial.requestEvery = 250 * time.Millisecond
	s.initial.rowBytes = 4 << 10
}

func deployIn(total time.Duration) func(*service) {
	return func(s *service) { s.deploy(s.running(), oldRelease, total) }
}

// partitionAndDeploy cuts off the given number of pods, and keeps replacing the other pods.
func partitionAndDeploy(cutOff int) func(*service) {
	return func(s *service) {
		const deploys = 12
		hosts := s.cluster.Hosts(clustertest.UpTo(3 + (3-cutOff)*deploys)...)
		s.cluster.Network.Partition(hosts[:cutOff], hosts[cutOff:])
		s.mayBeMinority = cutOff > 1
		time.Sleep(clustertest.FailureDetectionTime)
		for range deploys {
			s.deploy(s.running()[cutOff:], oldRelease, 50*time.Second)
		}
		s.cluster.Network.HealAll()
	}
}

// hangUps lets a share of the clients hang up after the time d, while queries take 150 ms.
func hangUps(share float64, d time.Duration, keys int) func(*service) {
	return func(s *service) {
		s.during(20*minute, func(c *conditions) {
			c.queryTime = 150 * time.Millisecond
			c.hangUpShare = share
			c.hangUpAfter = d
			c.hangUpKeys = keys
		})
	}
}

// slowMember delays the messages to pod 1 for longer than the callers wait.
func slowMember(s *service) {
	delay := func(d time.Duration) {
		s.cluster.Network.Delay(s.cluster.Host(0), s.cluster.Host(1), d)
		s.cluster.Network.Delay(s.cluster.Host(2), s.cluster.Host(1), d)
	}
	delay(150 * time.Millisecond)
	time.Sleep(8 * minute)
	delay(0)
}

// limitLinks limits the links between all pods to a number of bytes per second, or 0 for no limit.
func (s *service) limitLinks(rate int) {
	for _, from := range s.pods {
		for _, to := range s.pods {
			s.cluster.Network.Rate(s.cluster.Host(from.index), s.cluster.Host(to.index), rate)
		}
	}
}

// freezeHolder freezes pod i during the write of a key of which it holds a near copy.
func (s *service) freezeHolder(i int) {
	key := "shared"
	for n := 0; slices.ContainsFunc(s.pods[i].node.Owners("sessions", key), s.pods[i].isMember); n++ {
		key = fmt.Sprint("shared-", n)
	}
	write := func() { require.NoError(s.t, s.pods[0].sessionCache.Set(context.Background(), key, []byte("value"))) }
	write()
	for range 20 {
		_, _, err := s.pods[i].sessionCache.Lookup(context.Background(), key)
		require.NoError(s.t, err)
	}
	s.cluster.Pause(i)
	write()
	s.cluster.Resume(i)
}

func TestAlerts(t *testing.T) {
	long.Test(t)
	external.Require(t, "promtool")
	for _, sc := range slices.Concat(ordinaryLife, faults) {
		t.Run(sc.name, func(t *testing.T) {
			t.Parallel()
			today := sc.run(t, sc.event)
			var yesterday recording
			if sc.hasYesterday {
				yesterday = sc.run(t, func(*service) { time.Sleep(today.eventEnd - today.eventStart) })
			}
			for interval := shortestInterval; interval <= longestInterval; interval *= 2 {
				t.Run(seconds(interval), func(t *testing.T) {
					if !sc.hasYesterday {
						evaluate(t, shortestInterval, today.series(interval, 0), sc.queries(today, interval, 0))
						return
					}
					const day = 24 * time.Hour
					input := append(yesterday.series(interval, 0), today.series(interval, day)...)
					evaluate(t, minute, input, sc.queries(today, interval, day)) // A whole day takes a while.
				})
			}
		})
	}
}

// A recording holds the scrapes of one run. Its times count from the start of the service.
type recording struct {
	*monitor
	eventStart, eventEnd, end time.Duration
}

// run starts the service, lets event happen, and waits until the alerts must have ended.
func (sc *scenario) run(t *testing.T, event func(*service)) (r recording) {
	set := defaultSettings()
	if sc.setUp != nil {
		sc.setUp(&set)
	}
	seed := fnv.New64a()
	seed.Write([]byte(sc.name + os.Getenv("PEERCACHE_TEST_SEED")))
	synctest.Test(t, func(t *testing.T) {
		s := startService(t, set, seed.Sum64())
		time.Sleep(3*minute + time.Duration(s.rand.Int64N(int64(minute))))
		if sc.hasYesterday {
			time.Sleep(15 * minute)
		}
		r.monitor = s.monitor
		r.eventStart = s.monitor.now()
		event(s)
		r.eventEnd = s.monitor.now()

		time.Sleep(minute)
		if sc.fires == "" && sc.mayFire == nil {
			requireHealthy(t, s.running()[0].node.Report(t.Context(), report.Options{}))
		}
		time.Sleep(max(endsWithin[sc.fires], 5*minute) - minute)
		r.end = s.monitor.now()
	})
	if t.Failed() {
		t.FailNow()
	}
	return r
}

func requireHealthy(t *testing.T, status *report.Cluster) {
	require.Empty(t, status.Problems)
	for _, c := range status.Caches {
		require.Zero(t, c.Reads.Failed, "failed reads of %s", c.Name)
		require.Zero(t, c.Loads.Failed, "failed loads of %s", c.Name)
	}
}

// queries returns the scenario's expectations, for a recording that starts at the time shift.
func (sc *scenario) queries(r recording, interval, shift time.Duration) []query {
	firing := func(matchers string) string { return fmt.Sprintf(`ALERTS{alertstate="firing",%s}`, matchers) }
	everFiring := func(matchers string) string {
		return fmt.Sprintf("count_over_time(%s[%s])", firing(matchers), seconds(r.end))
	}
	at := func(d time.Duration) string { return seconds(shift + d) }

	allowed := append([]string{sc.fires}, sc.mayFire...)
	queries := []query{{Expr: everFiring(`alertname!~"Peercache(` + strings.Join(allowed, "|") + `)"`), At: at(r.end)}}
	if sc.fires == "" {
		return queries
	}
	name := `alertname="Peercache` + sc.fires + `"`
	wanted := name + "," + sc.labels
	within := sc.within
	isFiring := []sample{{"{}", 1}}
	if sc.fires == "Partition" {
		within = max(3*minute, 5*interval)
		for d := r.eventStart + within; d < r.eventEnd; d += shortestInterval { // The alert does not flap.
			queries = append(queries, query{"group(" + firing(wanted) + ")", at(d), isFiring})
		}
	}
	return append(queries,
		query{"group(" + firing(wanted) + ")", at(r.eventStart + within), isFiring},
		// A scrape at eventEnd may already see the recovery.
		query{"group(" + firing(wanted) + ")", at(r.eventEnd - time.Second), isFiring},
		query{Expr: firing(name), At: at(r.eventEnd + endsWithin[sc.fires])},
		// The alert names no other member or cache.
		query{Expr: everFiring(name) + " unless " + everFiring(wanted), At: at(r.end)},
	)
}

type rule struct {
	Alert       string
	Annotations map[string]string
}

func readRules(t *testing.T) (rules []rule) {
	text, err := os.ReadFile(rulesFile)
	require.NoError(t, err)
	var file struct{ Groups []struct{ Rules []rule } }
	require.NoError(t, yaml.Unmarshal(text, &file))
	for _, group := range file.Groups {
		rules = append(rules, group.Rules...)
	}
	return rules
}

func TestEveryAlertHasACause(t *testing.T) {
	for _, r := range readRules(t) {
		isCause := func(sc scenario) bool { return "Peercache"+sc.fires == r.Alert }
		require.True(t, slices.ContainsFunc(faults, isCause), "no scenario raises %s", r.Alert)
	}
}

// Each alert links to a section of the troubleshooting guide that names the alert.
func TestRunbooks(t *testing.T) {
	page, err := os.ReadFile("../../docs/TROUBLESHOOTING.md")
	require.NoError(t, err)
	sections := make(map[string]string) // by GitHub's anchor
	for _, section := range regexp.MustCompile(`(?m)^#+ `).Split(string(page), -1) {
		heading, _, _ := strings.Cut(strings.ToLower(section), "\n")
		anchor := strings.ReplaceAll(regexp.MustCompile(`[^\w -]`).ReplaceAllString(heading, ""), " ", "-")
		sections[anchor] = section
	}
	for _, r := range readRules(t) {
		file, anchor, _ := strings.Cut(r.Annotations["runbook_url"], "#")
		require.Equal(t, "https://github.com/peercache/peercache/blob/main/docs/TROUBLESHOOTING.md", file, r.Alert)
		require.Contains(t, sections[anchor], r.Alert, "section %q", anchor)
	}
}
