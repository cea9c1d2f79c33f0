package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache"
)

// A scaleDownConfig describes the cluster of the scaledown section.
type scaleDownConfig struct {
	Members  int
	Addrs    []string
	MaxBytes int64 // of each member
	Sessions int   // in the whole cluster
}

// rows returns the number of rows in the database.
func (c scaleDownConfig) rows() int { return c.Members * int(c.MaxBytes/scaleDownBytesPerRow) }

// A scaleDownReply is a member's reply to a command. Each command sets only its
// own fields.
type scaleDownReply struct {
	// "usage"
	Members         int
	Digest          uint64
	Synced          bool // whether all owned shards are synced
	CPU             time.Duration
	SyncBytes       int64
	Rows, Evictions int64

	// "count"
	StoredSessions int64

	// "shutdown"
	ShutdownTime  time.Duration
	ShutdownError string

	// "check"
	OwnedSessions int64
	LostSessions  int // in the whole cluster
}

// A scaleDownMember is one process of the scaledown section.
type scaleDownMember struct {
	config   scaleDownConfig
	listener net.Listener
	index    int // of this member in config.Addrs
	source   *rowSource
	node     *peercache.Node
	rows     *peercache.Cache[[]byte]
	sessions *peercache.Cache[string]
}

// serveScaleDownMember prints its listen address, and then replies to each
// command on its standard input.
func serveScaleDownMember(string, []string) (err error) {
	var m scaleDownMember
	if m.source, err = newRowSource(); err != nil {
		return err
	}
	if m.listener, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
		return err
	}
	fmt.Println(m.listener.Addr())
	in := bufio.NewScanner(os.Stdin)
	for in.Scan() {
		command, arg, _ := strings.Cut(in.Text(), " ")
		reply, err := m.handle(context.Background(), command, arg)
		if err != nil {
			return fmt.Errorf("%s: %w", command, err)
		}
		if err := json.NewEncoder(os.Stdout).Encode(reply); err != nil {
			return err
		}
	}
	return in.Err()
}

func (m *scaleDownMember) handle(ctx context.Context, command, arg string) (r scaleDownReply, err error) {
	switch command {
	case "start":
		return r, m.start(ctx, arg)
	case "write":
		return r, m.writeSessions(ctx)
	case "load":
		return r, m.loadRows(ctx)
	case "read":
		return r, m.readRows(ctx)
	case "usage":
		return m.usage(), nil
	case "count":
		r.StoredSessions = m.sessions.Stats().Entries
		return r, nil
	case "shutdown":
		start := time.Now()
		if err := m.node.Shutdown(ctx); err != nil {
			r.ShutdownError = err.Error()
		}
		r.ShutdownTime = time.Since(start)
		return r, nil
	case "check":
		return m.checkSessions(ctx)
	}
	return r, errors.New("unknown command")
}

// start joins the cluster that config, a scaleDownConfig as JSON, describes.
func (m *scaleDownMember) start(ctx context.Context, config string) (err error) {
	if err := json.Unmarshal([]byte(config), &m.config); err != nil {
		return err
	}
	m.index = slices.Index(m.config.Addrs, m.listener.Addr().String())
	m.node, err = peercache.Start(ctx, peercache.Config{
		Listener: m.listener,
		Join:     m.config.Addrs,
		Secret:   peerSecret,
		MaxBytes: m.config.MaxBytes,
		Logger:   slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})),
	})
	if err != nil {
		return err
	}
	m.rows, err = peercache.New(m.node, "rows", peercache.Options[[]byte]{TTL: time.Hour})
	if err != nil {
		return err
	}
	m.sessions, err = peercache.New(m.node, "sessions", peercache.Options[string]{
		TTL:      24 * time.Hour,
		MinBytes: m.config.MaxBytes / 8,
	})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, fleetAgreementLimit)
	defer cancel()
	return m.node.WaitMembers(ctx, m.config.Members)
}

func sessionKey(id int) string { return "session:" + strconv.Itoa(id) }

// writeSessions writes this member's share of the sessions.
func (m *scaleDownMember) writeSessions(ctx context.Context) error {
	sessions := map[string]string{}
	for id := m.index; id < m.config.Sessions; id += m.config.Members {
		sessions[sessionKey(id)] = m.source.rand(id).token(200)
	}
	return m.sessions.SetMany(ctx, sessions)
}

// query stands for a database query.
func (m *scaleDownMember) query(key string) []byte {
	id, _ := strconv.Atoi(strings.TrimPrefix(key, rowKeyPrefix)) // All keys come from rowKey.
	return rowJSON(m.source.account(id))
}

// loadRows loads the rows whose primary is this member. That is the fastest way
// to fill the cluster, because only the replicas are sent to other members.
func (m *scaleDownMember) loadRows(ctx context.Context) error {
	const batchSize = 256
	load := func(_ context.Context, keys []string) (map[string][]byte, error) {
		rows := make(map[string][]byte, len(keys))
		for _, key := range keys {
			rows[key] = m.query(key)
		}
		return rows, nil
	}
	self := m.node.Addr()
	var batch []string
	for id := range m.config.rows() {
		if key := rowKey(id); m.node.Owners("rows", key)[0].Addr == self {
			batch = append(batch, key)
		}
		if len(batch) == batchSize || id == m.config.rows()-1 {
			if _, err := m.rows.GetManyOrLoad(ctx, batch, load); err != nil {
				return err
			}
			batch = nil
		}
	}
	return nil
}

// readRows reads rows with a Zipf distribution, so that a few rows get most of the reads.
// The number of reads in the whole cluster is a fifth of the number of rows.
func (m *scaleDownMember) readRows(ctx context.Context) error {
	const callers = 8
	var g errgroup.Group
	for caller := range callers {
		g.Go(func() error {
			random := rand.New(rand.NewPCG(uint64(m.index), uint64(caller)))
			zipf := rand.NewZipf(random, 1.01, 1, uint64(m.config.rows()-1))
			for range m.config.rows() / 5 / m.config.Members / callers {
				key := rowKey(int(zipf.Uint64()))
				load := func(context.Context) ([]byte, error) { return m.query(key), nil }
				if _, err := m.rows.GetOrLoad(ctx, key, load); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return g.Wait()
}

func (m *scaleDownMember) usage() scaleDownReply {
	node := m.node.Stats()
	rows := m.rows.Stats()
	cpu, _ := processTime()
	return scaleDownReply{
		Members:   len(m.node.Members()),
		Digest:    node.TableDigest,
		Synced:    node.ShardsSyncing == 0 && node.ShardsSynced == node.ShardsOwned,
		CPU:       cpu,
		SyncBytes: node.SyncBytes,
		Rows:      rows.Entries,
		Evictions: rows.Evictions,
	}
}

// checkSessions counts the sessions that this member owns, and the sessions
// that the cluster has lost.
func (m *scaleDownMember) checkSessions(ctx context.Context) (r scaleDownReply, err error) {
	isSelf := func(owner peercache.Member) bool { return owner.Addr == m.node.Addr() }
	keys := make([]string, m.config.Sessions)
	for id := range keys {
		keys[id] = sessionKey(id)
		if slices.ContainsFunc(m.node.Owners("sessions", keys[id]), isSelf) {
			r.OwnedSessions++
		}
	}
	found, err := m.sessions.LookupMany(ctx, keys)
	r.LostSessions = len(keys) - len(found)
	return r, err
}
