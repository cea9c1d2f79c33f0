package gossip

import (
	"encoding/binary"
	"errors"
	"net"
	"time"

	"github.com/hashicorp/memberlist"
)

// delegate implements memberlist's callback interfaces. NotifyAlive,
// NotifyJoin, NotifyUpdate and NotifyLeave run with memberlist's lock held, so
// they must not block or call into memberlist.
type delegate struct{ g *Gossip }

var (
	_ memberlist.Delegate      = delegate{}
	_ memberlist.EventDelegate = delegate{}
	_ memberlist.AliveDelegate = delegate{}
	_ memberlist.PingDelegate  = delegate{}
)

var (
	errInvalidName    = errors.New("invalid member name")
	errUnexpectedAddr = errors.New("unexpected member address")
	errInvalidMeta    = errors.New("invalid member metadata")
	errTooManyMembers = errors.New("too many members")
)

// dummyIP is the four-byte wire form of dummyHost.
var dummyIP = net.IPv4(127, 0, 0, 1).To4()

// NotifyAlive rejects nodes that are not valid members. It does not update the
// member table, because memberlist calls it for every alive message, even a
// stale one.
//
// Memberlist trusts the first address that it sees for a name. NotifyAlive
// accepts only the dummy address that all members advertise, so a forged
// message cannot bind a name to a wrong address.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	if n.Name == d.g.cfg.Name {
		// Rejecting the local node would leave it out of memberlist's map and
		// make LocalNode panic.
		return nil
	}
	switch {
	case !isValidName(n.Name):
		return errInvalidName
	case string(n.Addr) != string(dummyIP) || n.Port != dummyPort:
		// Compare the raw bytes, as memberlist does.
		return errUnexpectedAddr
	case len(n.Meta) > MaxMeta:
		return errInvalidMeta
	case d.g.table.full(n.Name):
		return errTooManyMembers
	}
	if _, ok := d.parseAddr(n.Meta); !ok {
		return errInvalidMeta
	}
	return nil
}

func (d delegate) parseAddr(meta []byte) (string, bool) {
	if !d.g.callbacks.Enter() {
		return "", false
	}
	defer d.g.callbacks.Leave()
	return d.g.cfg.ParseAddr(meta)
}

// NotifyJoin is called when a member joins, or rejoins after being declared
// dead.
func (d delegate) NotifyJoin(n *memberlist.Node) { d.markUp(n) }

// NotifyUpdate is called when the metadata of a live member changes.
func (d delegate) NotifyUpdate(n *memberlist.Node) { d.markUp(n) }

// NotifyLeave is called when a member is declared dead or leaves gracefully.
// Memberlist does not distinguish between the two cases.
func (d delegate) NotifyLeave(n *memberlist.Node) {
	now := time.Now()
	if grace := d.g.gracePeriod(n.Name); grace >= d.g.timing.minGrace() || d.g.keepsSending(n.Name, now) {
		if e := d.g.table.startGrace(n.Name); e != nil {
			d.g.markDownAfter(n.Name, e, now, grace)
			return
		}
	}
	d.g.table.markDown(n.Name)
	d.g.updateSuspicionMult()
	d.g.signalChange()
}

func (d delegate) markUp(n *memberlist.Node) {
	addr, _ := d.parseAddr(n.Meta)
	d.g.table.markUp(n.Name, addr, n.Meta)
	d.g.updateSuspicionMult()
	d.g.signalChange()
}

// AckPayload returns the local wall-clock time, which memberlist attaches to
// each ack.
func (d delegate) AckPayload() []byte {
	if !d.g.callbacks.Enter() {
		return nil
	}
	defer d.g.callbacks.Leave()
	return binary.BigEndian.AppendUint64(nil, uint64(d.g.cfg.Now().UnixMicro()))
}

// NotifyPingComplete estimates the peer's clock offset, assuming that the peer
// read its clock half a round trip ago. Memberlist's probe goroutine calls it
// with no lock held.
//
// Samples whose round trip exceeds the ack timeout are ignored. They occur when
// this process resumes from a pause and handles the ack before the expired
// timer.
func (d delegate) NotifyPingComplete(n *memberlist.Node, rtt time.Duration, payload []byte) {
	if len(payload) != 8 || rtt < 0 || rtt > d.g.timing.ack || !d.g.callbacks.Enter() {
		return
	}
	defer d.g.callbacks.Leave()
	remote := time.UnixMicro(int64(binary.BigEndian.Uint64(payload)))
	d.g.cfg.OnClockOffset(n.Name, remote.Sub(d.g.cfg.Now().Add(-rtt/2)), rtt)
}

// NodeMeta returns the metadata that Start or Update last read from
// Config.Meta. Its size was checked then, because memberlist panics on
// oversized metadata.
func (d delegate) NodeMeta(int) []byte { return *d.g.meta.Load() }

// The remaining methods are no-ops because gossip carries no user data.

func (delegate) NotifyMsg([]byte)                {}
func (delegate) GetBroadcasts(_, _ int) [][]byte { return nil }
func (delegate) LocalState(bool) []byte          { return nil }
func (delegate) MergeRemoteState([]byte, bool)   {}
