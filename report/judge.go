package report

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

const (
	// agreeTime is how long members may see different tables after a change.
	agreeTime = 5 * time.Second
	// nearOff is the clock's offset that is worth a word: beyond 500 ms a member is out of the tables.
	nearOff     = 200 * time.Millisecond
	mostNamed   = 3 // members in one sentence
	longJoining = time.Minute
	heardNow    = time.Second      // a member of which something came since then lives
	disagreeFor = 10 * time.Minute // after which a lost copy is no trouble any more, but an event
)

// Judge says what is wrong with a cluster, the worst first, from all else that c has. A cluster that
// is well has no troubles.
func Diagnose(c *Cluster) []Problem {
	j := newJudge(c)
	j.absent()
	j.tables()
	j.links()
	j.clocks()
	j.copies()
	j.group()
	j.audits()
	j.options()
	j.seeds()
	slices.SortStableFunc(j.troubles, func(a, b Problem) int { return a.Severity.rank() - b.Severity.rank() })
	return j.troubles
}

func (s Severity) rank() int { return slices.Index([]Severity{Alarm, Warning, Notice}, s) }

type judge struct {
	cluster  *Cluster
	names    map[string]string // by Member.ID
	troubles []Problem
}

func newJudge(c *Cluster) *judge {
	j := &judge{cluster: c, names: make(map[string]string)}
	for _, m := range c.Members {
		j.names[m.ID] = m.Name
	}
	if _, ok := j.names[c.By]; !ok {
		j.names[c.By] = "this client"
	}
	return j
}

func (j *judge) add(s Severity, member, what, do string) {
	j.troubles = append(j.troubles, Problem{Severity: s, Member: member, What: what, Action: do})
}

// list names members in a sentence.
func (j *judge) list(ids []string) string {
	names := make([]string, 0, mostNamed+1)
	for _, id := range ids[:min(len(ids), mostNamed)] {
		names = append(names, j.names[id])
	}
	if more := len(ids) - mostNamed; more > 0 {
		names = append(names, fmt.Sprintf("%d more", more))
	}
	if last := len(names) - 1; last > 0 {
		return strings.Join(names[:last], ", ") + " and " + names[last]
	}
	return strings.Join(names, "")
}

func (j *judge) absent() {
	if len(j.cluster.Members) == 0 {
		j.add(Alarm, "", "no member of the cluster is known", "Look whether Config.Join or Discover names members that run.")
	}
	for _, m := range j.cluster.Members {
		switch m.Absent {
		case "":
		case Older:
			j.add(Notice, m.ID, m.Name+" does not tell of itself", "It runs an older version: this ends when it is upgraded.")
		default:
			if s := m.Seen; s != nil && s.Connected && !s.Silent && j.cluster.Time.Sub(s.LastHeard) < heardNow {
				j.add(Warning, m.ID, fmt.Sprintf("%s is slow: %s", m.Name, m.Absent), "Its process lives and has much to do: look at its CPU.")
				continue
			}
			j.add(Alarm, m.ID, fmt.Sprintf("%s does not answer: %s", m.Name, m.Absent),
				"If its process has ended, the others take over within seconds. If it runs, look at its CPU and its network.")
		}
	}
}

// tables looks whether all see the same cluster.
func (j *judge) tables() {
	var digests []string
	by := make(map[string][]string) // members by digest
	settled := true
	for _, m := range j.cluster.Members {
		if m.Node == nil {
			continue
		}
		if by[m.Node.Digest] == nil {
			digests = append(digests, m.Node.Digest)
		}
		by[m.Node.Digest] = append(by[m.Node.Digest], m.ID)
		settled = settled && m.Node.ViewAgeMs > float64(agreeTime.Milliseconds())
	}
	if len(digests) < 2 {
		return
	}
	if !settled {
		j.add(Notice, "", fmt.Sprintf("members see %d different tables", len(digests)), "They have just changed, and agree within seconds.")
		return
	}
	slices.SortStableFunc(digests, func(a, b string) int { return len(by[b]) - len(by[a]) })
	sides := make([]string, len(digests))
	for i, d := range digests {
		sides[i] = j.list(by[d])
	}
	j.add(Alarm, "", fmt.Sprintf("members see %d different tables: %s", len(digests), strings.Join(sides, " | ")),
		"They may be cut off from each other: look at the network between these groups, TCP both ways."+j.unseen())
}

// unseen names the members that some of the others do not see.
func (j *judge) unseen() string {
	var told []string
	for _, m := range j.cluster.Members {
		see, of := 0, 0
		for _, other := range j.cluster.Members {
			if other.ID == m.ID || other.Node == nil || len(other.Node.Peers) < other.Node.Members-1 {
				continue
			}
			of++
			if slices.ContainsFunc(other.Node.Peers, func(p Peer) bool { return p.ID == m.ID }) {
				see++
			}
		}
		if see < of && len(told) < mostNamed {
			told = append(told, fmt.Sprintf(" %d of %d see %s.", see, of, m.Name))
		}
	}
	return strings.Join(told, "")
}

// links looks at how members reach each other.
func (j *judge) links() {
	type link struct {
		what string
		to   string
	}
	var links []link
	from := make(map[link][]string)
	see := func(by string, p *Peer) {
		if j.names[p.ID] == "" {
			return
		}
		l := link{to: p.ID}
		switch {
		case p.Via != "":
			l.what = "not directly but through " + p.Via
		case p.Silent:
			l.what = "silent"
		case !p.Connected && p.Error != "":
			l.what = p.Error
		default:
			return
		}
		if from[l] == nil {
			links = append(links, l)
		}
		from[l] = append(from[l], by)
	}
	for _, m := range j.cluster.Members {
		if m.Seen != nil {
			see(j.cluster.By, m.Seen)
		}
	}
	for _, m := range j.cluster.Members {
		if m.Node == nil || m.ID == j.cluster.By {
			continue
		}
		for i := range m.Node.Peers {
			see(m.ID, &m.Node.Peers[i])
		}
	}
	for _, l := range links {
		name, by := j.names[l.to], j.list(from[l])
		switch {
		case l.what == "silent":
			j.add(Alarm, l.to, fmt.Sprintf("%s does not answer requests of %s%s", name, by, j.since(l.to)),
				"Its process hangs, is stopped, or is out of breath: look at its CPU, its memory and its logs. Reads go to other owners.")
		case strings.HasPrefix(l.what, "not directly"):
			j.add(Warning, l.to, fmt.Sprintf("%s is reached by %s %s", name, by, l.what), "The link between them is cut: look at firewalls and network policies.")
		default:
			j.add(Warning, l.to, fmt.Sprintf("%s cannot connect to %s: %s", by, name, l.what), "Look whether that process runs, and whether its address is reached from there.")
		}
	}
}

// since says for how long nothing has come from a member.
func (j *judge) since(id string) string {
	for _, m := range j.cluster.Members {
		if m.ID == id && m.Seen != nil && !m.Seen.LastHeard.IsZero() {
			if d := j.cluster.Time.Sub(m.Seen.LastHeard); d > 0 {
				return fmt.Sprintf(" for %.1f s", d.Seconds())
			}
		}
	}
	return ""
}

func (j *judge) clocks() {
	for _, m := range j.cluster.Members {
		if m.Node == nil {
			continue
		}
		offset := time.Duration(m.Node.Clock.OffsetMs * float64(time.Millisecond)).Round(time.Millisecond)
		way := "ahead"
		if offset < 0 {
			way = "behind"
		}
		switch {
		case m.Node.Clock.Off:
			j.add(Alarm, m.ID, fmt.Sprintf("the clock of %s is %v %s: it owns nothing until that ends", m.Name, offset.Abs(), way), "Look at NTP on its machine.")
		case offset.Abs() > nearOff:
			j.add(Warning, m.ID, fmt.Sprintf("the clock of %s is %v %s", m.Name, offset.Abs(), way), "Look at NTP on its machine: from 500 ms on it would own nothing.")
		}
	}
}

// copies looks whether everything is held as often as it should.
func (j *judge) copies() {
	missing, active := make(map[int]bool), 0
	var filling []string
	for _, m := range j.cluster.Members {
		if m.State == "active" {
			active++
		}
		if m.State == "joining" && j.cluster.Time.Sub(m.Started) > longJoining {
			j.add(Warning, m.ID, fmt.Sprintf("%s has been joining for %v", m.Name, j.cluster.Time.Sub(m.Started).Round(time.Second)),
				"It copies what it will own, or finds no member that has it: its log tells.")
		}
		if m.Node != nil && len(m.Node.Shards.Missing) > 0 {
			filling = append(filling, m.ID)
			for _, shard := range m.Node.Shards.Missing {
				missing[shard] = true
			}
		}
	}
	if len(filling) > 0 {
		verb := "copies"
		if len(filling) > 1 {
			verb = "copy"
		}
		j.add(Notice, "", fmt.Sprintf("%s %s what is missing of %d shards", j.list(filling), verb, len(missing)),
			"Nothing: it ends by itself. Until then do not stop another member.")
	}
	if active == 1 && len(j.cluster.Members) == 1 {
		j.add(Notice, j.cluster.Members[0].ID, "there is one member", "What it holds is lost with it: start a second one.")
	}
}

// group looks who may answer for linearizable caches.
func (j *judge) group() {
	var may, not []string
	var last *Group
	lost, away := int64(0), 0
	for _, m := range j.cluster.Members {
		if m.Node == nil || m.Node.Group == nil {
			continue
		}
		g := m.Node.Group
		lost, away = lost+g.ShardsLost, max(away, g.ShardsUnavailable)
		if g.LeaseMs > 0 {
			may = append(may, m.ID)
		} else if not = append(not, m.ID); last == nil || g.Epoch > last.Epoch {
			last = g
		}
	}
	if lost > 0 {
		j.add(Notice, "", fmt.Sprintf("of %d shards of linearizable caches all owners were gone at once", lost), "What they held is lost. With more Copies more members may die within seconds.")
	}
	if away > 0 {
		j.add(Alarm, "", fmt.Sprintf("%d shards or more of linearizable caches are with members that do not answer", away),
			"Start or reach these again; if they are dead for good, call Node.ResetGroup on one member: what they held is lost then.")
	}
	switch {
	case len(not) == 0:
	case len(may) > 0:
		j.add(Alarm, "", j.list(not)+" may not answer for linearizable caches", "Wait some seconds: the others take in what they reach. If this stays, look at the network.")
	case last.Epoch > 0:
		j.add(Alarm, "", "no member may answer for linearizable caches: most of those that vote are gone",
			"Those were "+j.list(last.Voters)+". Start or reach them again; if they are dead for good, call Node.ResetGroup on one member.")
	}
}

// audits looks for writes that were found missing.
func (j *judge) audits() {
	var last string
	count := 0
	for _, e := range j.cluster.Events { // the latest first
		if e.Kind != Mismatch || j.cluster.Time.Sub(e.Time) > disagreeFor {
			continue
		}
		if count++; count == 1 {
			last = e.Text
		}
	}
	if count == 0 {
		return
	}
	what := "copies disagree"
	if count > 1 {
		what = fmt.Sprintf("copies disagree about %d writes, the last", count)
	}
	j.add(Alarm, "", what+": "+last, "If all owners of the key stopped at about one time, the write was lost with them. Else restart the member "+
		"that lacks it, which then copies all it owns from the others, and report it as a fault of peercache.")
}

// common are the options that members should give alike. Others may differ on purpose.
var common = []string{"Codec", "Consistency", "Errors", "MaxBytes"}

// options looks for those that differ between members that have the same cache.
func (j *judge) options() {
	for _, c := range j.cluster.Caches {
		for _, d := range c.Mismatches {
			if !slices.Contains(common, d.Option) {
				continue
			}
			given := make([]string, len(d.Values))
			for i, g := range d.Values {
				given[i] = g.Value + " on " + j.list(g.Members)
			}
			j.add(Warning, "", fmt.Sprintf("cache %s: %s is %s", c.Name, d.Option, strings.Join(given, ", ")),
				"Give New the same on all members. While a new version is rolled out this passes.")
		}
	}
}

// seeds looks for addresses to join by that do not answer.
func (j *judge) seeds() {
	var faults []string
	by := make(map[string][]string)
	for _, m := range j.cluster.Members {
		if m.Node == nil {
			continue
		}
		for _, f := range m.Node.Faults {
			if by[f] == nil {
				faults = append(faults, f)
			}
			by[f] = append(by[f], m.ID)
		}
	}
	for _, f := range faults[:min(len(faults), mostNamed)] {
		j.add(Notice, "", fmt.Sprintf("%s: %s", j.list(by[f]), f), "Start a member there, or take the address out of Config.Join and Discover.")
	}
}
