package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	processes = 3
	customers = 10
)

// A demo runs the processes of the shop.
type demo struct {
	file       string
	web, peers []string
	running    [processes]*exec.Cmd
	deployed   atomic.Bool  // set after the last restart
	failed     atomic.Int64 // number of responses with a server error
}

// runDemo returns an error if any check fails.
func runDemo(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	dir, err := os.MkdirTemp("", "shop")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	addrs, release, err := loopback.Reserve(2 * processes)
	if err != nil {
		return err
	}
	defer release()
	d := &demo{file: filepath.Join(dir, "shop.db"), web: addrs[:processes], peers: addrs[processes:]}
	db, err := openDatabase(ctx, d.file)
	if err != nil {
		return err
	}
	defer db.Close()

	fmt.Printf("Starting %d processes.\n", processes)
	var starts errgroup.Group
	for i := range processes {
		defer func() { _ = d.stop(i, os.Kill) }()
		starts.Go(func() error { return d.start(ctx, i) })
	}
	if err := starts.Wait(); err != nil {
		return err
	}
	group, groupCtx := errgroup.WithContext(ctx)
	for i := range customers {
		group.Go(func() error { return d.customer(groupCtx, i) })
	}
	group.Go(func() error { return d.disrupt(groupCtx) })
	if err := group.Wait(); err != nil {
		return err
	}
	return errors.Join(d.changePrice(ctx), d.check(ctx, db))
}

// start starts process i and waits until it serves requests.
func (d *demo) start(ctx context.Context, i int) error {
	cmd := exec.Command(os.Args[0],
		"-http", d.web[i], "-listen", d.peers[i], "-join", strings.Join(d.peers, " "), "-db", d.file)
	cmd.Stderr = os.Stderr
	if err := cmd.Start(); err != nil {
		return err
	}
	d.running[i] = cmd
	for sleep(ctx, 50*time.Millisecond) == nil {
		if status(ctx, http.DefaultClient, http.MethodGet, d.web[i]+"/products/tea") == http.StatusOK {
			return nil
		}
	}
	return fmt.Errorf("process %d did not start: %w", i, ctx.Err())
}

// stop sends a signal to process i and waits for it to exit.
func (d *demo) stop(i int, signal os.Signal) error {
	if d.running[i] == nil {
		return nil
	}
	if err := d.running[i].Process.Signal(signal); err != nil {
		return err
	}
	return d.running[i].Wait()
}

// disrupt kills a process, and then restarts all processes in turn.
func (d *demo) disrupt(ctx context.Context) error {
	defer d.deployed.Store(true)
	_ = sleep(ctx, 2*time.Second)
	fmt.Println("Killing process 1.")
	_ = d.stop(1, os.Kill) // The exit status is an error.
	_ = sleep(ctx, 2*time.Second)
	err := d.start(ctx, 1)
	for i := 0; i < processes && err == nil; i++ {
		fmt.Printf("Restarting process %d.\n", i)
		err = errors.Join(d.stop(i, syscall.SIGTERM), d.start(ctx, i), sleep(ctx, time.Second))
	}
	return err
}

// customer logs in once, and orders from random processes until the deploy has ended and
// the limit is reached.
func (d *demo) customer(ctx context.Context, i int) error {
	jar, _ := cookiejar.New(nil) // New never fails.
	browser := &http.Client{Jar: jar}
	status(ctx, browser, http.MethodPost, fmt.Sprint(d.web[i%processes], "/login/customer-", i))
	for sleep(ctx, time.Duration(i+1)*15*time.Millisecond) == nil {
		switch code := status(ctx, browser, http.MethodPost, d.web[rand.N(processes)]+"/orders/cup"); {
		case code == http.StatusUnauthorized:
			return fmt.Errorf("customer %d was logged out", i)
		case code == http.StatusTooManyRequests && d.deployed.Load():
			return nil
		case code >= http.StatusInternalServerError:
			d.failed.Add(1)
		}
	}
	return ctx.Err()
}

// changePrice updates a product that all processes have read, and reads it again.
func (d *demo) changePrice(ctx context.Context) error {
	if err := d.checkPrice(ctx, 450); err != nil {
		return err
	}
	fmt.Println("Changing the price in process 0.")
	code := status(ctx, http.DefaultClient, http.MethodPut, d.web[0]+"/products/tea?cents=500")
	if code != http.StatusOK {
		return fmt.Errorf("price change returned status %d", code)
	}
	return d.checkPrice(ctx, 500)
}

// checkPrice verifies the price of tea in every process.
func (d *demo) checkPrice(ctx context.Context, cents int) error {
	for i, addr := range d.web {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+"/products/tea", nil)
		if err != nil {
			return err
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return err
		}
		var p Product
		if err := errors.Join(json.NewDecoder(resp.Body).Decode(&p), resp.Body.Close()); err != nil {
			return err
		}
		if p.Cents != cents {
			return fmt.Errorf("tea costs %d cents in process %d, want %d", p.Cents, i, cents)
		}
	}
	fmt.Printf("Tea costs %d cents in all processes.\n", cents)
	return nil
}

// status makes a request and returns its status code, or 0 if the process is down.
func status(ctx context.Context, client *http.Client, method, target string) int {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+target, nil)
	if err != nil {
		return 0
	}
	req.Close = true // An unused connection would delay the shutdown of the server.
	resp, err := client.Do(req)
	if err != nil {
		return 0
	}
	resp.Body.Close()
	return resp.StatusCode
}

// check verifies the orders and the reports. A tick may have no report, for example if
// its winner was killed, but no tick may have two.
func (d *demo) check(ctx context.Context, db *sql.DB) error {
	var most, mostShared, reports, ticks, scheduled int
	err := db.QueryRowContext(ctx, `SELECT
		(SELECT count(*) FROM orders GROUP BY customer ORDER BY 1 DESC LIMIT 1),
		(SELECT count(*) FROM orders WHERE NOT admitted_locally GROUP BY customer ORDER BY 1 DESC LIMIT 1),
		count(*), count(DISTINCT tick), (max(tick) - min(tick)) / ? + 1 FROM reports`, jobInterval.Milliseconds(),
	).Scan(&most, &mostShared, &reports, &ticks, &scheduled)
	if err != nil {
		return err
	}
	fmt.Printf("All %d customers are still logged in, and %d requests got a server error.\n",
		customers, d.failed.Load())
	fmt.Printf("The busiest customer placed %d orders; the limit is %d, or up to twice that after a failover.\n",
		most, ordersPerHour)
	fmt.Printf("The job ran for %d of %d ticks, with %d duplicates.\n", ticks, scheduled, reports-ticks)
	// The shared counter may lose a few counts. Only local decisions may add more orders.
	const lostCounts = 15
	limitHeld := most >= ordersPerHour && most <= 2*ordersPerHour && mostShared <= ordersPerHour+lostCounts
	if !limitHeld || reports != ticks {
		return errors.New("a check has failed")
	}
	return nil
}
