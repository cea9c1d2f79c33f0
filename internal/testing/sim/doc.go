// Package sim runs complete clusters through fault scenarios in virtual time
// and checks the results that their clients observe. Only its own tests use it.
//
// A [Script] is generated from a seed. It specifies the number of nodes, the
// calls of each client, and the faults to inject into nodes and links. [Run]
// executes the script on an in-memory network inside a [testing/synctest]
// bubble, using the production HTTP, framing, gossip and cache code. At the
// end, Run heals all faults and reads each member's contents over the wire
// protocol.
//
// The seed determines the script but not goroutine scheduling, so a failing
// seed may need several runs to fail again.
//
// # What is checked
//
// Every client call is recorded as an [Op] in the [History], along with the
// order in which calls started and returned. A write whose outcome is unknown
// (PartialWriteError, ErrUnavailable, a canceled context or a crashed node) may
// take effect at any time until the end of the run.
//
// The guarantees of Available caches hold within one side of a network
// partition. The [World] tracks this with domains. A domain is a set of
// mutually connected nodes, fewer than ReplicationFactor of which have been
// killed, paused or disconnected since the cluster last converged. A node that
// is paused, is disconnected or has not yet rejoined belongs to no domain until
// the cluster converges.
//
// Acknowledged writes may be lost if ReplicationFactor or more nodes are out at
// once, or if a node leaves while it cannot reach any handoff target. A new
// domain then begins when all unpaused nodes converge, and earlier writes are
// not required to be visible in it. A paused member resumes into that domain,
// so it must neither lose nor miss the writes made during its pause.
//
// After a partition, each side becomes a child of the previous domain once its
// members converge. After the partition heals, the merged cluster is a child of
// the domains of both sides.
//
// The following properties are checked within a domain and its ancestors:
//
//   - A read that starts after an acknowledged write does not return an older
//     value.
//   - A key that was written and not deleted is present on the side where it
//     was written, and everywhere once all faults have healed.
//   - A deleted value does not reappear.
//   - If all calls for a key belong to one domain, they are consistent with a
//     register. This check uses Athalye's porcupine (Horn and Kroening, "Faster
//     linearizability checking via P-compositionality", 2015).
//   - Once all faults have healed, all owners of a key hold the same entry.
//
// The simulation also checks the cluster itself. Running members whose link has
// been healthy for some time must not declare each other dead. After a cut
// heals, a connection that is waiting for a TCP retransmission must not stay
// open much longer than the heartbeat timeout. The number of requests must be
// proportionate to the number of client calls.
//
// If links are cut or reset without isolating any member, the members
// communicate through relays. They remain one domain with all its guarantees,
// and calls without a deadline must return within the heartbeat timeout plus
// one second. Reads are not checked if a node dies or pauses during such a
// fault. While a link is so slow that its far end appears unresponsive, several
// owners may load the same key, calls may fail, and an unacknowledged write may
// be visible on one member but not on another.
//
// Reads from near copies must satisfy the same properties as all other reads.
// Each run counts them in [Result.LeasedHits], so that the tests can detect a
// plan that no longer exercises near-copy leases.
//
// The plan "lease-aside" does the same for the short leases of a member that has
// stepped aside, and each of its runs must have [Result.AsideHits].
//
// The plan "state-crash" crashes one member shortly before or after a member
// starts or finishes joining, leaving or returning, steps aside, or gets a wrong
// clock. Ballast (ballast.go) makes the transfers take seconds, and no loss is
// excused. The plan "handoff" does the same with crashes and deploys during the
// handoff of an overloaded member, and the plan "full" with stores that are 70% full.
//
// In the plan "skip", some members have little memory, so that transfers to them skip
// loaded values. Such a member misses Deletes during a pause, or survives a scale-down.
//
// The plan "async-counters" runs the asynchronous increments of package ratelimit. A count
// may be lost only if a kill, a pause or a cut occurs before it can have reached the replicas.
//
// The plan "instant" has no network delay, so that conditional writes can commit while a
// member is applying a Clear.
//
// The plans in plans_source.go combine the faults of the other plans with tags,
// source outages, refreshes and a lagging source. Some of their scripts have a
// member without a loader, or a node with Config.Client. A value names its own
// tags, so DeleteTag is checked like a Delete that spares all other values.
// Refresh is checked like a Delete followed by a Get. In addition:
//
//   - A fallback is served only past its TTL and within StaleIfError.
//   - A value does not reappear after a load has returned ErrNotFound.
//   - A Get fails only in an outage, and only if no fallback has to exist.
//   - After an outage and its backoff, a stale read causes a new load.
//   - A key that is never written is loaded at most once per TTL, refresh period
//     or backoff.
//   - The result of a load from a lagging source is gone after SourceLag plus the
//     maximum clock skew.
//   - A failed call of LoadMany does not make its keys absent, and a key that
//     always fails does not keep the other keys of its batch stale.
//
// A load that may be a direct query (direct.go) is exempt from the limit on loads. It
// may hide a written value, but only from the earlier calls on its own node.
//
// In the plans of plans_derived.go, loaders read other keys of their own cache:
// a page is built from a fragment, and a fragment from a row. A derived value
// names the value that it was built from, which allows these checks:
//
//   - A derived value is gone once its input and its own key have been
//     invalidated, either in that order or by one Clear or DeleteTag.
//   - A derived value does not outlive the SourceLag limit of its inputs.
//   - A nested read never fails with ErrLoadCycle.
//
// Linearizable caches are checked without domains. Regardless of faults, all
// calls for a key must be consistent with a register whose value may expire. No
// read may return a value that an acknowledged write has replaced.
//
// All running nodes that hold a consensus lease must belong to the same consensus group,
// unless MinMembers new processes founded a group without having reached the
// existing group. A value may be lost only if processes died, the plan permits
// a loss, and the nodes either counted the loss in GroupsLost or founded a new
// group in that way. A lost key is absent and never has an overwritten value.
// The plans that combine faults to test these rules run only by name. The flag
// -sim.plan=linear-any lets each seed select one of them.
//
// # What is not modeled
//
// A real process that is stopped handles its expired timers only after it
// resumes. On a simulated paused node, the connections, the clock and gossip
// are frozen, and the node resumes with its old routing table. However, the
// timers of its calls and of its existing suspicions still fire during the
// pause.
package sim
