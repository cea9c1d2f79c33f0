package lease

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

// An aggregation is a holder with a subscription to each of five grantors, and an
// aggregator. The leases have run out.
type aggregation struct {
	*scriptNode
	aggregator *Aggregator
	grants     map[uint64]protocol.Grant // replies to polls
}

func newAggregation(t *testing.T) *aggregation {
	a := &aggregation{newScriptNode(t), new(Aggregator), make(map[uint64]protocol.Grant)}
	a.setView([]string{"1", "2", "3", "4", "5", "6"})
	for _, m := range a.view.Members {
		a.agreement.Confirm(a.agreement.Round(), m.Incarnation, a.view.Digest)
		a.grants[m.Incarnation] = protocol.Grant{Subscription: 1, Duration: Duration, Epoch: 1}
	}
	for _, m := range a.view.Members[1:] {
		a.copies[m.Name] = a.holder.Accept(a.holder.Request(a.view, m.Incarnation, a.now), a.grants[m.Incarnation])
	}
	a.now += time.Minute
	return a
}

// renew polls the grantors, and requests a summary after summaryInterval.
func (a *aggregation) renew() protocol.NearLeaseSummary {
	grantors, _ := a.aggregator.StartPolls(a.view, a.now)
	a.now += summaryInterval
	for _, m := range grantors {
		a.aggregator.Polled(m.Incarnation, a.grants[m.Incarnation])
	}
	req, ok := a.holder.StartSummary(a.now)
	require.True(a.t, ok)
	s := a.aggregator.Summary(self, req.Version, a.now)
	a.holder.Summarized(req, s)
	return s
}

// renewed returns the grantors whose lease the last summary has renewed.
func (a *aggregation) renewed() (grantors string) {
	for _, name := range []string{"2", "3", "4", "5", "6"} {
		if a.copies[name].Remaining(a.now) == Duration-summaryInterval {
			grantors += name
		}
	}
	return grantors
}

func TestSummaryRenewsListedEpochs(t *testing.T) {
	a := newAggregation(t)
	require.Len(t, a.renew().Changes, 6)
	require.Empty(t, a.renew().Changes)
	require.Equal(t, "23456", a.renewed())

	a.grants[2] = protocol.Grant{Subscription: 1, Duration: Duration, Epoch: 2}
	a.grants[3] = protocol.Grant{Duration: Duration / 2, Epoch: 1}
	a.grants[4] = protocol.Grant{}
	require.Len(t, a.renew().Changes, 3)
	require.Equal(t, "56", a.renewed())

	a.holder.Renewed(a.copies["2"], a.now, a.grants[2])
	a.renew()
	a.renew()
	require.Equal(t, "256", a.renewed())
}

func TestSummaryForgetsGrantors(t *testing.T) {
	for _, replaced := range []bool{false, true} {
		a := newAggregation(t)
		other := newScriptNode(t)
		a.renew()
		other.setView([]string{"1", "2", "3", "4", "5"})
		a.view = other.view
		if replaced { // Only the aggregator has lost member 6.
			a.aggregator = new(Aggregator)
			a.holder.aggregator = 9
		}
		a.renew()
		require.Equal(t, "2345", a.renewed())
	}
}

func TestSummaryIsEmptyForExcludedHolder(t *testing.T) {
	a := newAggregation(t)
	delete(a.grants, self)
	a.renew()
	a.grants[self] = a.grants[2]
	for range Duration/summaryInterval - 1 {
		require.Zero(t, a.renew().Duration)
	}
	require.Positive(t, a.renew().Duration)
}
