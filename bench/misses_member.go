package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/pprof"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
)

// A missesConfig describes one process of the misses section.
type missesConfig struct {
	Member   memberConfig
	Workload missesWorkload
}

// A missesMember is one process of the misses section.
type missesMember struct {
	missesConfig
	cache   serviceCache
	keys    []Key        // the Zipf key set, most popular first
	text    string       // source of the accounts' padding
	streams uint64       // random sequences used so far
	newKeys atomic.Int64 // new keys read so far
	loads   atomic.Int64
}

// serveMisses runs a member in a child process. Its only argument is a
// missesConfig as JSON.
func serveMisses(contender string, args []string) (err error) {
	m := new(missesMember)
	if err := json.Unmarshal([]byte(args[0]), &m.missesConfig); err != nil {
		return err
	}
	m.keys = numberedKeys(m.Workload.Keys)
	if m.text, err = paddingText(m.Workload.HTML); err != nil {
		return err
	}
	if m.cache, err = m.open(contender); err != nil {
		return err
	}
	fmt.Println(os.Getpid())
	in := bufio.NewScanner(os.Stdin)
	for in.Scan() {
		var req memberRequest
		if err := json.Unmarshal(in.Bytes(), &req); err != nil {
			return err
		}
		reply, err := m.handle(req)
		if err != nil {
			return err
		}
		if err := json.NewEncoder(os.Stdout).Encode(reply); err != nil {
			return err
		}
	}
	return in.Err()
}

// paddingText returns HTML, or random characters that S2 cannot compress. It replaces the
// characters that JSON would escape, so that all contenders store values of the same size.
func paddingText(html bool) (string, error) {
	if !html {
		noise := make([]byte, 100_000)
		_, err := rand.NewChaCha8([32]byte{}).Read(noise)
		return base64.StdEncoding.EncodeToString(noise), err
	}
	root, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		return "", err
	}
	const path = "src/internal/trace/traceviewer/static/trace_viewer_full.html"
	page, err := os.ReadFile(filepath.Join(strings.TrimSpace(string(root)), path))
	return strings.Map(func(r rune) rune {
		if i := strings.IndexRune("<>&\"\\", r); i >= 0 {
			return rune("[]+'|"[i])
		}
		return min(max(r, ' '), '~')
	}, string(page)), err
}

func (m *missesMember) open(contender string) (serviceCache, error) {
	switch contender {
	case missesGroupcache:
		return openGroupService(m.Member, m.load)
	case serviceRedis:
		return newRedisService(m.Member, m.load, false)
	case missesTwoTier:
		return openTwoTierService(m.Member, m.load)
	}
	node, err := peercache.Start(context.Background(), peercache.Config{
		Listen:   m.Member.Addrs[m.Member.Index],
		Join:     m.Member.Addrs,
		MaxBytes: m.Member.MaxBytes,
	})
	if err != nil {
		return nil, err
	}
	options := peercache.Options[account]{TTL: cmp.Or(m.Workload.TTL, serviceTTL)}
	if contender == missesGet {
		options.Load = m.load
	}
	cache, err := peercache.New(node, "accounts", options)
	if err != nil {
		return nil, errors.Join(err, node.Close())
	}
	service := structService{peercacheService[account]{cache: cache}}
	if contender == missesGet {
		return service, nil
	}
	return getOrLoadService{service, m.load}, nil
}

// A getOrLoadService passes its loader to peercache with each read.
type getOrLoadService struct {
	structService
	load accountLoader
}

func (s getOrLoadService) get(ctx context.Context, key string) (uint32, error) {
	v, err := s.cache.GetOrLoad(ctx, key, func(ctx context.Context) (account, error) {
		return s.load(ctx, key)
	})
	return v.Version, err
}

// load stands for a database query.
func (m *missesMember) load(_ context.Context, key string) (account, error) {
	_, digits, _ := strings.Cut(key, ":")
	id, err := strconv.Atoi(digits)
	if err != nil {
		return account{}, err
	}
	m.loads.Add(1)
	time.Sleep(missesQuery)
	v := newAccount(id, 1)
	start := id * 7919 % (len(m.text) - m.Workload.Padding)
	v.Bio += m.text[start:][:m.Workload.Padding]
	return v, nil
}

func (m *missesMember) handle(req memberRequest) (counts callCounts, err error) {
	switch req.Step {
	case stepJoin:
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		return counts, m.cache.waitMembers(ctx, len(m.Member.Addrs))
	case stepWarm:
		return counts, m.warm()
	case stepRun:
		if req.Profile != "" && m.Member.Index == 0 {
			return counts, m.runWithProfile(req.Profile)
		}
		return counts, m.run(m.Workload.Reads)
	case stepCount:
		var memory runtime.MemStats
		runtime.ReadMemStats(&memory)
		counts.Allocations = int64(memory.Mallocs)
		counts.Loads = m.loads.Load()
		counts.Work.Requests = m.cache.requests()
		return counts, nil
	}
	return counts, fmt.Errorf("unknown step %q", req.Step)
}

func (m *missesMember) warm() error {
	if m.Workload.Preload {
		for _, key := range m.keys {
			if err := m.read(key.Name); err != nil {
				return err
			}
		}
	}
	return m.run(m.Workload.WarmReads)
}

func (m *missesMember) runWithProfile(path string) error {
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	if err := pprof.StartCPUProfile(file); err != nil {
		return errors.Join(err, file.Close())
	}
	err = m.run(m.Workload.Reads)
	pprof.StopCPUProfile()
	return errors.Join(err, file.Close())
}

// run lets every caller make the given number of reads.
func (m *missesMember) run(reads int) error {
	errs := make([]error, serviceCallers)
	var wg sync.WaitGroup
	for i := range errs {
		m.streams++
		random := rand.New(rand.NewPCG(uint64(m.Member.Index), m.streams))
		wg.Go(func() { errs[i] = m.runCaller(random, reads) })
	}
	wg.Wait()
	return cmp.Or(errs...)
}

// runCaller makes the reads of one caller. It stops at the first error.
func (m *missesMember) runCaller(random *rand.Rand, reads int) error {
	w := m.Workload
	zipf := rand.NewZipf(random, 1.01, 1, uint64(w.Keys-1))
	due := time.Now().Add(time.Duration(random.Float64() * float64(w.Interval)))
	for range reads {
		if w.Interval > 0 {
			time.Sleep(time.Until(due))
			due = due.Add(w.Interval)
		}
		var key string
		if random.IntN(100) < w.NewPercent {
			key = m.newKey()
		} else {
			key = m.keys[zipf.Uint64()].Name
		}
		if err := m.read(key); err != nil {
			return err
		}
	}
	return nil
}

// newKey returns a key that no process has read before.
func (m *missesMember) newKey() string {
	n := int(m.newKeys.Add(1))
	return "new:" + strconv.Itoa(n*len(m.Member.Addrs)+m.Member.Index)
}

func (m *missesMember) read(key string) error {
	ctx, cancel := context.WithTimeout(context.Background(), missesDeadline)
	defer cancel()
	_, err := m.cache.get(ctx, key)
	return err
}
