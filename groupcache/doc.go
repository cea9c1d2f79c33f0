// Package groupcache is a drop-in replacement for github.com/golang/groupcache
// ("the original") that adds replication and failure detection. To switch,
// change the import path:
//
//	import "github.com/peercache/peercache/groupcache"
//
// The rest of the program stays the same. It creates a pool, sets the peers,
// creates groups and calls Get:
//
//	pool := groupcache.NewHTTPPool("http://10.0.0.1:8000")
//	pool.Set("http://10.0.0.1:8000", "http://10.0.0.2:8000", "http://10.0.0.3:8000")
//	thumbs := groupcache.NewGroup("thumbs", 64<<20, groupcache.GetterFunc(
//		func(ctx context.Context, key string, dest groupcache.Sink) error {
//			return dest.SetBytes(thumbnail(key))
//		}))
//	go http.ListenAndServe(":8000", nil)
//
//	err := thumbs.Get(ctx, key, groupcache.AllocatingByteSliceSink(&data))
//
// This package exports the entire API of the original at commit 2c02b8208cf8,
// with the same signatures. Data types such as [Sink] and [ByteView] are
// aliases of the original's types, so a program can use both packages. The
// subpackages lru, consistenthash, singleflight and groupcachepb re-export the
// original's subpackages. Groups are backed by a [peercache.Node], which
// [Group.Node] returns.
//
// If a dependency of the program still imports golang/groupcache, its groups,
// pool and hooks are separate from those of this package. [GetGroup] does not
// find that dependency's groups.
//
// # Peers
//
// [HTTPPool.Set] lists the peers by base URL. The peers that use this package
// form a cluster. They discover each other through these URLs, track membership
// by gossip, and remove a dead member within three seconds.
//
// All peer traffic is served under the pool's base path on the program's own
// HTTP server, so no second port is opened. Peer connections are upgraded from
// HTTP/1.1 at {BasePath}v1/connect. This requires [http.Hijacker], so mount the
// pool outside of wrappers such as [http.TimeoutHandler]. If the upgrade fails,
// each process caches on its own, and the AnnounceErr field of
// [peercache.Stats] reports the reason.
//
// The peer list may mix http and https URLs. Each peer is contacted with the
// scheme of its URL, using the TLS configuration of [HTTPPool.Transport]. If
// the URLs contain a path, that path must be the same for all peers, and the
// pool's base path is appended to it.
//
// The list passed to Set affects the cluster as follows:
//
//   - A process whose own URL is in the list is a member. Otherwise it is a
//     client, which reads from the members and stores no data. While no member
//     responds, a client falls back to the original's protocol. If that fails
//     too, it runs the getter for every Get.
//   - A member that removes itself from its list becomes a client immediately.
//     It reads from the other members and, as long as they respond, no longer
//     runs the getter for its own Gets. It hands off its data in the
//     background. Until the handoff completes, a Get of a key that it owned may
//     wait for up to 5 seconds.
//   - A client that adds itself to its list becomes a member. It keeps working
//     as a client until its member node is ready.
//   - Omitting a live peer from the list does not remove that peer from the
//     cluster. Otherwise processes with different lists would disagree on who
//     owns each key. A member leaves only when it removes itself from its own
//     list, shuts down or dies.
//   - A process can become a member without appearing in any other process's
//     list, provided that it lists some existing members itself.
//   - If the pool was created with a URL that is not in the list, such as
//     ":8000" or a localhost URL, the process sends one probe to each listed
//     URL. If a probe arrives back at the process, the process joins under that
//     URL, and [HTTPPool.Err] reports the mismatch.
//   - An empty list does not change the cluster, but it stops requests over the
//     original's protocol.
//
// Without a pool, or before the first call to Set, groups are local to the
// process. A process that peers cannot reach at its URL uses the cluster, but
// does not become a member until it is reachable. If such a process also cannot
// find any peer, it caches loaded values locally and rejects writes.
//
// # Differences from the original
//
//   - Each key has two owners instead of one. If one owner dies, the other serves
//     its keys without reloading them. A full group keeps the second copy only of
//     its hottest values.
//   - A missing key is loaded once per cluster, by its primary, even while
//     members join and leave. A getter that runs for longer than the timeout of a
//     later Get is called again. Unlike in package peercache, a Get that is already
//     waiting for a slow load does not run the getter in its own process.
//   - Keys are assigned to owners by the cluster's routing table, not by a hash
//     ring over URLs. Replicas and HashFn in [HTTPPoolOptions] affect only
//     [HTTPPool.PickPeer], which groups do not use.
//   - The original keeps one in ten remote values in its hot cache. In this
//     package, a member caches the remote values that it reads most often, and
//     [Group.Set] and [Group.Remove] invalidate those copies before they
//     return. A client caches values only if [GroupOptions].NearTTL is set.
//   - Eviction favors frequently used entries over recently added ones, so a
//     scan of keys that are read only once does not flush the cache.
//   - A value larger than 16 MiB or a quarter of the node's memory is returned
//     but not cached, so its owner loads it on every Get. If a value is larger
//     than 24 MiB or its key is larger than 64 KiB, each process that requests
//     the key runs the getter itself.
//   - A load is canceled when all of its callers have given up, or after ten
//     minutes, rather than when its first caller gives up.
//   - A panic in a getter is logged and returned as an error that wraps a
//     [peercache.PanicError].
//   - As in the original, a getter that fails in another process is run again
//     in the calling process, so the caller receives the error from the local
//     getter. If that second attempt succeeds, its value is not cached.
//   - The counters in [Group].Stats only approximate the original's. The
//     field's documentation defines them.
//
// Entries do not expire unless [GroupOptions] sets a TTL.
//
// # Memory
//
// The cacheBytes argument of [NewGroup] limits the memory that a group uses in
// this process, including replicas and per-entry overhead. It corresponds to
// [peercache.Options].MaxBytes. The node's limit is the sum over all groups and
// grows as groups are created. An eighth of that limit is reserved for decoded
// values and a sixteenth for data in flight. Decoded values also use memory that
// the entries leave free, up to cacheBytes per group. A process also stores its
// share of the keys of groups that only other processes have created. Those keys
// count against the same node limit.
//
// # Old processes
//
// During a rolling deploy, old processes still run golang/groupcache while new
// processes run this package. The old processes list the new ones as peers. A
// new process answers GET {BasePath}{group}/{key} as the original does, with
// values from the new cluster. New processes do not send requests to old ones,
// except when a client cannot reach any member. A key may therefore be loaded
// twice, once by the old processes and once by the new. docs/MIGRATING.md
// describes how to migrate without a cold cache.
//
// The original's HTTP protocol, also called the legacy protocol, is
// unauthenticated. If [HTTPPool.Configure] sets a Secret, the pool neither
// serves nor sends such requests unless [HTTPPool.AllowOld] is true.
//
// The original's client escapes a space as "+", and the original's server reads
// it as a literal plus sign. Between old processes, a key with a space is
// therefore loaded as a key with a plus sign. This package decodes "+" as a
// space. An [http.ServeMux] redirects the paths for the keys "." and ".." and
// for a group with an empty name, so the original's client cannot request them.
// In these cases the old process loads the key itself. All other keys work,
// including the empty key and keys with slashes, percent signs or invalid
// UTF-8.
//
// # Hooks
//
// A program that registers its own [PeerPicker] with [RegisterPeerPicker] or
// [RegisterPerGroupPeerPicker] does not form a cluster, and each group is a
// local cache. On a miss, the group requests the key from the picked
// [ProtoGetter] and caches one in ten responses. If no peer is picked or the
// request fails, the group runs the getter.
//
// [HTTPPool.Context] supplies the context for loads requested by peers. An
// upgraded connection has no HTTP request per key, so the hook receives a
// synthetic request. That request resembles a golang/groupcache request, but
// has no headers or remote address. The load uses the values of the returned
// context, but not its deadline or cancellation.
//
// The getters that [HTTPPool.PickPeer] returns send their requests through
// [HTTPPool.Transport]. If the Transport function returns an [http.Transport],
// the pool also uses that transport's DialContext, DialTLSContext and
// TLSClientConfig for cluster connections, but not its proxy settings. Other
// RoundTripper types have no effect on cluster connections.
//
// # Extensions
//
// [NewGroupWithOptions], [Group.Set], [Group.Remove], [Group.Node],
// [HTTPPool.Configure] and [HTTPPool.Err] do not exist in the original.
//
// To hand off its keys before it exits, a program should call Shutdown on the
// node after its HTTP server has finished serving requests. Deploys usually
// send SIGTERM, which does not run deferred calls, so handle the signal:
//
//	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
//	defer stop()
//	...
//	<-ctx.Done()
//	err := thumbs.Node().Shutdown(context.Background())
//
// As in the original, groups, the pool and hooks are global to the process.
// Creating a second pool, reusing a group name or registering a hook twice
// panics. The nodes and caches of package peercache are not global.
package groupcache
