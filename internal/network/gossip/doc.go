// Package gossip tracks cluster membership with SWIM and the Lifeguard
// extensions. It wraps hashicorp/memberlist, which no other package imports,
// and runs it over connections that package membership supplies.
//
// Each member has a name of 16 hex digits that is never reused, and up to
// MaxMeta bytes of metadata that include its address. The caller provides a
// [Link] for outgoing traffic and passes incoming traffic to [Gossip.Packet]
// and [Gossip.Stream]. Config.OnChange is called when the result of
// [Gossip.Members] may have changed.
//
// A member is live until it leaves or is declared dead. A dead member is
// tracked until it reappears or is pruned. A suspect, which is an unresponsive
// member that still has time to refute the suspicion, counts as live. In this
// package an accusation is a suspect or dead message, and an incarnation number
// is SWIM's counter, which a member increments to refute an accusation.
//
// # Adapting memberlist
//
//   - Memberlist identifies nodes by IP address and port, and treats two
//     addresses for one name as a conflict. Our members may have DNS names, so
//     they all advertise the same dummy address to memberlist, and packets are
//     routed by the name in a memberlist.Address. Memberlist never performs a
//     DNS lookup.
//   - Memberlist runs event callbacks with its lock held. They only update this
//     package's member table and signal a goroutine; Config.ParseAddr and
//     Config.SchedulerLag are the only caller code that they run. Members reads
//     that table, because memberlist concurrently modifies the nodes that it
//     returns.
//   - Memberlist's Shutdown does not wait for its goroutines, so [Gossip.Close]
//     unblocks each of them.
//   - Memberlist trusts the sizes in the messages that it decodes, and decodes
//     them in goroutines where a panic cannot be recovered. All input is
//     therefore validated first (validate.go). Only known message types with
//     consistent sizes and limited nesting are accepted.
//   - Memberlist rarely notifies a suspect of the suspicion, and never notifies
//     a healthy member that has been declared dead. This package resends
//     accusations to the accused member, and starts a push/pull with any sender
//     that is not in the member list.
//
// # Wire format
//
// Packets use memberlist's protocol version 5, without compression, encryption
// or labels. A stream carries one memberlist message in each direction,
// prefixed with its length as a big-endian uint32. The payload of an ack is the
// sender's wall-clock time in Unix microseconds, as a big-endian uint64.
//
// # Dependence on memberlist's private formats
//
// Memberlist does not export its message types. This package reads or builds
// messages where the public API has no equivalent:
//
//   - validate.go parses all input, because no delegate runs before decoding.
//   - table.go and refute.go read, resend and downgrade accusations. The API
//     exposes neither suspicions nor incarnation numbers, cannot veto a death,
//     and reports a graceful leave in the same way as a death.
//   - sweep.go builds pings, indirect pings and suspect messages. The API has
//     only Memberlist.Ping, which blocks a goroutine for each member. Such
//     pings would also look like memberlist's own probes, which the transport
//     skips, throttles and counts toward the limit on relaying.
//   - overload.go classifies outgoing packets, because memberlist's intervals
//     cannot be changed while it runs.
//   - transport.go tracks pings and leave messages, and injects acks, because
//     neither a probe nor Memberlist.Leave can be canceled.
//
// A build may select a newer memberlist than its peers use. Memberlist's
// protocol version is therefore pinned, unknown fields are passed to memberlist
// unchanged, and a warning is logged if memberlist's own messages fail
// validation. testdata/v3 holds messages that every release must accept, and CI
// runs the tests against the latest memberlist too. go.mod requires only v0.6.0,
// because v0.7.0 would force a breaking release of go-metrics on every service.
package gossip
