package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/jackc/pgx/v5"
)

// A primary that is demoted to a standby keeps its replication slots. Nobody reads our slot
// there, so it retains all later write-ahead log. With hot_standby_feedback, it also keeps
// VACUUM on the new primary from removing dead rows.

const (
	// formerTimeout is how long a member tries to drop the slot on a former primary.
	formerTimeout = 10 * time.Minute
	// formerWarnDelay is the time after which the member warns that it has not succeeded.
	// It allows for the restart of a clean switchover.
	formerWarnDelay = 15 * time.Second
	// maxFormerDelay is the longest time between two attempts.
	maxFormerDelay = 15 * time.Second
)

var (
	errNotReached = errors.New("the former primary cannot be reached")
	errNotDemoted = errors.New("the former primary is not a standby")
	errSlotInUse  = errors.New("the slot is active, or is synchronized from the new primary")
)

// dropFormerSlot keeps trying to drop the slot on a former primary, and warns once if that
// does not succeed soon.
func (f *Follower) dropFormerSlot(ctx context.Context, former *primary) {
	ctx, cancel := context.WithTimeout(ctx, formerTimeout)
	defer cancel()
	start := time.Now()
	warned := false
	// If the timeline is unchanged, no standby was promoted. An unreachable server has then
	// probably just moved to a new address, which is no reason for a warning.
	expectsFormer := !f.primary.Load().hasTimelineOf(former)
	for {
		addr, err := f.tryFormer(ctx, former)
		current := f.primary.Load()
		isPrimaryAgain := current.History == former.History || current.isRestartOf(former)
		if err == nil || isPrimaryAgain || ctx.Err() != nil {
			return
		}
		mustWarn := expectsFormer || !errors.Is(err, errNotReached)
		if mustWarn && !warned && time.Since(start) >= formerWarnDelay {
			warned = true
			drop := fmt.Sprintf("SELECT pg_drop_replication_slot('%s');", f.name)
			f.log.Warn("the slot may remain on the former primary; drop it there, but not on the current primary",
				"server", addr.String(), "sql", drop, "err", err)
		}
		if !sleep(ctx, min(max(time.Since(start)/8, pollInterval), maxFormerDelay)) {
			return
		}
	}
}

// tryFormer looks for the former primary at each of its addresses. It returns nil if the slot
// is gone, and otherwise the address that is most likely to belong to that server.
func (f *Follower) tryFormer(ctx context.Context, former *primary) (net.Addr, error) {
	addrs := former.addresses()
	var unreached error
	for _, addr := range addrs {
		err := f.dropSlotAt(ctx, addr, former.History.System)
		if !errors.Is(err, errNotReached) {
			return addr, err
		}
		unreached = cmp.Or(unreached, err)
	}
	return addrs[0], unreached
}

// addresses returns the address that p has reported, if any, and the address that this member
// has dialed. The reported address bypasses a proxy, but may be unusable behind NAT.
func (p *primary) addresses() []net.Addr {
	ip, err := netip.ParseAddr(p.Host)
	if err != nil {
		return []net.Addr{p.dialed}
	}
	reported := net.TCPAddrFromAddrPort(netip.AddrPortFrom(ip, uint16(p.Port)))
	if reported.String() == p.dialed.String() {
		return []net.Addr{reported}
	}
	return []net.Addr{reported, p.dialed}
}

// formerSlotSQL selects the slot $1.
const formerSlotSQL = `FROM pg_replication_slots s WHERE slot_name = $1 AND database = current_database()
	AND plugin = 'pgoutput'`

// dropSlotAt drops the slot on the server at addr if that is safe, and returns nil if the
// server has no such slot any more. It returns errNotReached if addr leads to no server, to
// the current primary, or to a database system with another identifier than system.
func (f *Follower) dropSlotAt(ctx context.Context, addr net.Addr, system string) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := f.connectTo(ctx, addr)
	if err != nil {
		return fmt.Errorf("%w: %w", errNotReached, err)
	}
	defer conn.Close(ctx)
	var s server
	var hasSlot bool
	err = conn.QueryRow(ctx, "SELECT "+serverSQL+", EXISTS (SELECT "+formerSlotSQL+")", f.name).Scan(&s, &hasSlot)
	switch {
	case err != nil:
		return fmt.Errorf("%w: %w", errNotReached, err)
	case s.History.System != system || s.History == f.primary.Load().History:
		return fmt.Errorf("%w: its address leads to another server", errNotReached)
	case !hasSlot:
		return nil
	case !s.InRecovery:
		return errNotDemoted
	}
	// The server may just have been promoted. The column synced exists only from version 17.
	tag, err := conn.Exec(ctx, "SELECT pg_drop_replication_slot(slot_name) "+formerSlotSQL+
		" AND pg_is_in_recovery() AND NOT active AND to_jsonb(s)->>'synced' IS DISTINCT FROM 'true'", f.name)
	if err != nil {
		return err
	}
	if tag.RowsAffected() == 0 {
		return errSlotInUse
	}
	f.log.Info("dropped the slot on the former primary", "server", addr.String())
	return nil
}

// connectTo is like connecting with Config.ConnString, but dials addr for each of its hosts,
// and accepts a standby. With sslmode=verify-full, the server's certificate must still match
// one of these hosts.
func (f *Follower) connectTo(ctx context.Context, addr net.Addr) (*pgx.Conn, error) {
	config := f.db.Config().ConnConfig // a copy
	dial := config.DialFunc
	config.ValidateConnect = nil
	config.LookupFunc = func(_ context.Context, host string) ([]string, error) { return []string{host}, nil }
	config.DialFunc = func(ctx context.Context, _, _ string) (net.Conn, error) {
		return dial(ctx, addr.Network(), addr.String())
	}
	return pgx.ConnectConfig(ctx, config)
}
