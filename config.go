package peercache

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/peer"
)

// Defaults and bounds of [Config].
const (
	defaultPath              = "/_peercache/"
	defaultReplicationFactor = 2
	defaultMaxBytes          = 256 << 20
	defaultInterval          = 200 * time.Millisecond
	defaultTimeout           = 2 * time.Second
	minMaxBytes              = 64 << 10
	maxPathBytes             = 255

	defaultAuditSampleEvery = 1000
)

// A Config says how a node listens, what it joins and how much it holds. The
// zero Config is a node alone: a cache of this process only.
//
// Start copies it; changes made later have no effect.
type Config struct {
	// Name is a display name, at most 128 bytes. Default: the host name. It need
	// not be unique: [Member].Incarnation, new at each start, tells members apart.
	Name string

	// Listen is the TCP address to listen on, such as ":7600" or
	// "127.0.0.1:0", where port 0 picks a free one. It and Listener exclude
	// each other.
	Listen string

	// Listener is used instead of Listen. It is the node's: also when Start
	// fails it is closed.
	Listener net.Listener

	// Advertise is the host:port that peers dial. Default: the listener's
	// address; where the listener has none of its own, that of this host from
	// which it connects to others far away (the default route), if there is
	// one, in the listener's family.
	// The host has at most 253 bytes. Members tell each other at most 400
	// bytes of themselves: with Advertise, Name and Zone all near their
	// bounds, Start fails.
	//
	// The first member that the node meets looks whether the address leads back
	// to it. If not the node warns, and joins no member until it does.
	//
	// With neither Listen nor Listener the caller serves the [Node] (an
	// [net/http.Handler]) at Path in a server of its own. The node
	// announces itself once its own incarnation answers at Advertise, and
	// until then uses the cluster without being a part of it. While it knows
	// of no member it keeps what it loads by itself and takes no writes. It warns
	// when that lasts for 10 seconds, and then every minute.
	Advertise string

	// Path is the URL path prefix of peer traffic. It begins and ends with a
	// slash and has at most 255 bytes; default "/_peercache/". It must be the
	// same on all members.
	Path string

	// Join has the host:port of any members. A host name means all of its
	// addresses, and is looked up again and again for as long as the node
	// lives. This node's own address may be among them. Members that are
	// not there, or not yet, are no error: the first of a cluster starts so.
	// But a node that reaches no other is a cluster of its own, and what it is
	// told the others do not see. So it warns, when it has asked all addresses
	// once and then every minute, and says why each of them did not do;
	// [Node.WaitMembers] waits for others.
	Join []string

	// Discover returns addresses as in Join. It is asked at the start and
	// then regularly, one call at a time; its ctx ends after 3 seconds or
	// with the node, and Close waits until it has returned. An error keeps
	// what it said before, and is in [Stats].DiscoverErr.
	Discover func(ctx context.Context) ([]string, error)

	// Client makes a node that uses the cluster and is no part of it: it
	// owns no shard, needs no listener, and no member knows its name. For
	// command-line tools and batch jobs.
	Client bool

	// Zone is where this node is, at most 64 bytes. The copies of a shard
	// go to different zones where they can. Empty: not known.
	Zone string

	// Weight is this node's share of the shards relative to the others'.
	// 0: the default, 1. At most 65,536.
	Weight int

	// Copies is how many members hold each shard, the primary included.
	// 0: the default, 2. At most 16. The greatest that any member announces
	// counts for all, so that it can be raised by a rolling restart.
	ReplicationFactor int

	// MaxBytes bounds the memory of all caches of this node. A cache takes some
	// 2.5 KiB of it for itself, and more when it is used much; [New] fails when the
	// caches alone would take half of it, and beyond 4,096 caches. 0: the
	// default, 256 MiB. At least 64 KiB. See [Node.SetMaxBytes]. Garbage of
	// the program comes on top, and Go lets it grow as large as what lives:
	// package lru says which GOMEMLIMIT goes with a large bound.
	MaxBytes int64

	// MaxValueBytes is the greatest size of one encoded value, at most
	// 1 GiB. 0: the default, 16 MiB. Whatever is said here, a value is at
	// most a quarter of MaxBytes.
	//
	// Members announce what they keep. For what is written the smallest
	// counts: a Set beyond it fails with [ErrTooLarge] at once, on every
	// node, so that the bound is raised when the last member has been
	// restarted with it. A loaded value that is larger than what an owner keeps
	// is handed out, counted in [CacheStats].LoadsTooLarge, and not kept there:
	// the next Get may load it again. Other members get it if it has at most
	// 8 MiB more than the greatest MaxValueBytes of all members, or than 16 MiB;
	// beyond that the call fails there with [ErrTooLarge].
	// What was written before such a member joined is, on that member, as
	// if it had been evicted.
	MaxValueBytes int

	// MaxLoads bounds how many calls of loaders run at a time on this node, of all caches
	// together. 0: no bound. See [Options].MaxLoads.
	MaxLoads int

	// Secret is shared by the members of a cluster. Both ends of every
	// connection prove that they know it, without sending it, and all that
	// follows is encrypted and authenticated with keys made of it: nobody on the
	// way can read or change it, or ask by himself. With TLS that does so, and
	// the proof is bound to it: TLS has to reach from one node to the other. Empty:
	// none is asked for, and a node that listens on all addresses without client
	// certificates warns of that. SECURITY.md says what it protects against.
	//
	// It has at least 4 bytes. Who has seen one handshake can try secrets out
	// without asking anybody, so draw it at random: with fewer than 16 bytes
	// Start warns.
	//
	// It is never logged, and neither Config, Node nor what holds a *Node
	// prints it. But package fmt calls no method of what is in an unexported
	// field: a struct of yours that keeps a Config there is printed with the
	// Secret, and with a *Config for verbs other than %v and %x. Give such a
	// struct a String or Format of its own, or keep a func() Config.
	Secret string

	// AcceptSecrets are accepted from peers beside Secret, and have to be as
	// long. To change a cluster's secret by rolling restarts: accept the new one
	// everywhere, then make it Secret and accept the old one, then forget the
	// old one.
	AcceptSecrets []string

	// TLS is used for both ends of peer connections: by the listener, and
	// when dialing, where an empty ServerName means the dialed host. Nil:
	// plain TCP. For mutual TLS set ClientAuth, ClientCAs and RootCAs.
	// Start clones it.
	TLS *tls.Config

	// Heartbeat sets how soon a dead peer is noticed.
	Heartbeat Heartbeat

	// Consensus is how members agree on who they are, for caches that are [Linearizable]:
	// consensus.New(consensus.Options{}), on all members. Nothing of it runs before there is such a cache.
	// Nil: this node has none, and no part in those of others.
	Consensus Consensus

	// AuditOneIn says of how many Sets, Updates and Deletes of this node one is read again from all
	// owners of its key, after 1, 10 and 60 seconds. An owner that lacks it, though repair had its
	// time, is told of in [Events].CopiesDisagree, in the log and on the status page, and counted in
	// [Stats].Audits. 0: the default, 1,000. 1: all of them, for tests. Negative: none.
	AuditSampleEvery int

	// SnapshotDir is a directory in which this node keeps its data across
	// restarts. It is created if necessary. Shutdown writes a snapshot there, and
	// Start loads the newest snapshot and then copies only the changes from the
	// other members. [Node.Restore] describes which entries come back. Snapshots
	// are encrypted if there is a Secret. If empty, no snapshots are written.
	//
	// The node locks the directory, so Start fails if another node uses it. Other
	// failures, such as a full disk or an unreadable snapshot, are logged and
	// passed to [Events].SnapshotFailed, and the node runs on. A snapshot that
	// cannot be loaded is renamed and kept. If Start's context ends during the
	// load, the snapshots are left unchanged until the node accepts a write.
	//
	// After a crash or Close, the snapshot lacks the writes since the last start
	// and would bring deleted keys back. The node then starts empty, unless
	// SnapshotEvery is set.
	SnapshotDir string

	// SnapshotEvery is the interval between snapshots while the node runs, at
	// least one second. Setting it also makes the node load its newest snapshot
	// after a crash: if all owners of a key crash, its writes and deletes since
	// that snapshot are undone. If zero, only Shutdown writes a snapshot.
	SnapshotEvery time.Duration

	// Logger gets what an operator may want to know: members that come and
	// go, addresses that do not answer and why. Nil: silent, but for a few
	// faults and warnings that somebody has to see, which go to [slog.Default];
	// [Node.Stats] tells the facts. A logger of [slog.DiscardHandler] silences
	// these as well. A Handler that panics loses the record. One may close the
	// node or ask it something, but not call Shutdown, WaitReady or anything
	// else that waits for the cluster: the node waits for the Handler.
	Logger *slog.Logger

	// Events are called when members and shards change. Nil: none.
	Events *Events

	// DialContext makes the TCP connections to peers. Nil: a [net.Dialer].
	// When it is given, host names in Join are handed to it as they are
	// instead of being looked up. A panic of it is an error of the attempt, a
	// [*PanicError], and is logged.
	DialContext func(ctx context.Context, network, address string) (net.Conn, error)
}

// String describes the configuration without its secrets.
func (c Config) String() string {
	secret := "none"
	if c.Secret != "" {
		secret = "set"
	}
	return fmt.Sprintf("peercache.Config{Name:%q Listen:%q Advertise:%q Path:%q Join:%q Client:%v Zone:%q Weight:%d Copies:%d MaxBytes:%d MaxValueBytes:%d Secret:%s TLS:%v Heartbeat:%v}",
		c.Name, c.Listen, c.Advertise, c.Path, c.Join, c.Client, c.Zone, c.Weight, c.ReplicationFactor, c.MaxBytes, c.MaxValueBytes, secret, c.TLS != nil, c.Heartbeat)
}

// Format prints [Config.String], whatever the verb: no secret for %#v either.
func (c Config) Format(f fmt.State, _ rune) { io.WriteString(f, c.String()) }

// LogValue is [Config.String], for package log/slog.
func (c Config) LogValue() slog.Value { return slog.StringValue(c.String()) }

// listens reports whether the node accepts connections itself.
func (c *Config) listens() bool { return c.Listen != "" || c.Listener != nil }

// alone reports whether the node can neither be reached nor reaches others.
func (c *Config) alone() bool { return !c.listens() && c.Advertise == "" && !c.Client }

// complete returns a copy of c with defaults for all that is zero, or a
// *ConfigError with every fault.
func (c Config) complete() (Config, error) {
	c.fillDefaults()
	faults := c.faults()
	if len(faults) > 0 {
		return c, &ConfigError{Faults: faults}
	}
	return c, nil
}

func (c *Config) fillDefaults() {
	c.Join = append([]string(nil), c.Join...)
	c.AcceptSecrets = append([]string(nil), c.AcceptSecrets...)
	if c.Name == "" {
		c.Name, _ = os.Hostname()
		c.Name = c.Name[:min(len(c.Name), protocol.MaxNameBytes)]
	}
	c.Path = cmp.Or(c.Path, defaultPath)
	c.Weight = cmp.Or(c.Weight, protocol.DefaultWeight)
	c.ReplicationFactor = cmp.Or(c.ReplicationFactor, defaultReplicationFactor)
	c.MaxBytes = cmp.Or(c.MaxBytes, defaultMaxBytes)
	c.MaxValueBytes = cmp.Or(c.MaxValueBytes, protocol.DefaultMaxValueBytes)
	c.AuditSampleEvery = cmp.Or(c.AuditSampleEvery, defaultAuditSampleEvery)
	c.Heartbeat.Interval = cmp.Or(c.Heartbeat.Interval, defaultInterval)
	c.Heartbeat.Timeout = cmp.Or(c.Heartbeat.Timeout, max(defaultTimeout, 10*c.Heartbeat.Interval))
	if c.Events == nil {
		c.Events = new(Events)
	}
	if c.TLS != nil {
		c.TLS = c.TLS.Clone()
		// A connection is upgraded from HTTP/1.1; HTTP/2 cannot be.
		c.TLS.NextProtos = []string{"http/1.1"}
	}
}

// faults lists what is wrong, each line beginning with the field's name.
func (c *Config) faults() (f faultList) {
	f.If(c.Listen != "" && c.Listener != nil, "Listen", "given together with Listener")
	if c.Listen != "" {
		f.Listen("Listen", c.Listen)
	}
	if c.Advertise != "" {
		f.Error("Advertise", peer.CheckDialable(c.Advertise))
	}
	f.Addrs("Join", c.Join)
	seeds := len(c.Join) > 0 || c.Discover != nil
	switch {
	case c.Client && (c.listens() || c.Advertise != ""):
		f.Add("Client", "a Client is not reached by others: give no Listen, Listener or Advertise")
	case c.Client && !seeds:
		f.Add("Client", "a Client needs Join or Discover")
	case c.alone() && seeds:
		f.Add("Listen", "Join or Discover given, but peers could not reach this node: give Listen, Listener or Advertise, or make it a Client")
	}
	if len(c.Path) > maxPathBytes {
		f.Add("Path", "%d bytes, at most %d are possible", len(c.Path), maxPathBytes)
	} else {
		f.Error("Path", peer.CheckPath(c.Path))
	}
	f.If(len(c.Name) > protocol.MaxNameBytes, "Name", "%d bytes, at most %d are possible", len(c.Name), protocol.MaxNameBytes)
	f.If(len(c.Zone) > protocol.MaxZoneBytes, "Zone", "%d bytes, at most %d are possible", len(c.Zone), protocol.MaxZoneBytes)
	f.Between("Weight", int64(c.Weight), 1, protocol.MaxWeight)
	f.Between("Copies", int64(c.ReplicationFactor), 1, protocol.MaxReplicationFactor)
	f.If(c.MaxBytes < minMaxBytes, "MaxBytes", "%d is less than %d", c.MaxBytes, minMaxBytes)
	f.Negative("MaxLoads", int64(c.MaxLoads))
	f.Between("MaxValueBytes", int64(c.MaxValueBytes), 1, protocol.MaxValueBytes)
	f.Snapshots(c.SnapshotDir, c.SnapshotEvery, c.Client)
	f.Secrets(c.Secret, c.AcceptSecrets)
	t := c.TLS
	f.If(t != nil && c.listens() && len(t.Certificates) == 0 && t.GetCertificate == nil && t.GetConfigForClient == nil, "TLS", "no certificate to show to peers that connect")
	f.Heartbeat(c.Heartbeat.Interval, c.Heartbeat.Timeout)
	return f
}

// secrets lists all of them, the one for new connections and files first.
func (c *Config) secrets() []string {
	if c.Secret == "" {
		return nil
	}
	return append([]string{c.Secret}, c.AcceptSecrets...)
}
