//go:build unix

package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

// leaveTimeout is the time limit for a peer's graceful shutdown.
const leaveTimeout = 30 * time.Second

// A process is the parent's handle on one peer.
type process struct {
	number int
	addr   string
	board  *scoreboard
	stats  *peerStats
	starts int // number of times that the peer has been started

	cmd    *exec.Cmd // running command, or nil if the peer is not running
	stdin  io.Closer
	paused bool
}

// start starts the child process for p without waiting for it to be ready.
func (r *run) start(p *process) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	args := []string{fmt.Sprint(p.number), r.options.Dir, p.addr}
	for _, other := range r.processes {
		args = append(args, other.addr)
	}
	p.stats.ready.Store(0)
	p.stats.incarnation.Store(0)
	cmd := exec.Command(self)
	cmd.Env = append(os.Environ(), peerEnv+"="+strings.Join(args, " "))
	cmd.Stderr = r.options.Errors
	if r.options.Linearizable {
		cmd.Env = append(cmd.Env, linearEnv+"=1")
	}
	if r.options.Soak > 0 {
		cmd.Env = append(cmd.Env, soakEnv+"=1")
	}
	if r.options.Hot {
		cmd.Env = append(cmd.Env, fmt.Sprint(releaseEnv, "=", (p.number+p.starts)%2))
	}
	p.starts++
	// Use a separate process group so that Ctrl-C reaches only the parent,
	// which then stops its peers.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if p.stdin, err = cmd.StdinPipe(); err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	p.cmd = cmd
	return nil
}

// kill kills the process with SIGKILL, if it is running, and waits for it to
// exit.
func (p *process) kill() {
	if p.cmd == nil {
		return
	}
	p.board.killedAt.Store(time.Now().UnixNano())
	_ = p.cmd.Process.Kill()
	_ = p.cmd.Wait()
	p.cmd = nil
	p.paused = false
	p.stats.members.Store(0)
}

// leave makes the peer hand off its shards and exit. It kills the peer and
// returns an error if that takes longer than leaveTimeout.
func (p *process) leave() error {
	if p.cmd == nil {
		return nil
	}
	cmd := p.cmd
	p.stdin.Close()
	timer := time.AfterFunc(leaveTimeout, func() { _ = cmd.Process.Kill() })
	err := cmd.Wait()
	p.cmd = nil
	p.stats.members.Store(0)
	if !timer.Stop() {
		err = errors.New("shutdown timed out; process killed")
	}
	if err != nil {
		return fmt.Errorf("peer %d did not shut down cleanly: %w", p.number, err)
	}
	return nil
}

func (p *process) pause() error {
	p.stats.stops.Add(1)
	p.paused = true
	return p.cmd.Process.Signal(syscall.SIGSTOP)
}

func (p *process) resume() error {
	p.stats.resumedAt.Store(time.Now().UnixNano())
	p.stats.stops.Add(1)
	p.paused = false
	return p.cmd.Process.Signal(syscall.SIGCONT)
}

// converged reports whether all running, unpaused peers are ready and agree
// that the cluster consists of exactly these peers. A peer with a CPU spike
// must also have recovered.
func (r *run) converged() bool {
	var digest uint64
	running := uint64(0)
	for _, p := range r.processes {
		if p.cmd != nil && !p.paused {
			running++
		}
	}
	for _, p := range r.processes {
		if p.cmd == nil || p.paused {
			continue
		}
		b := p.stats
		if b.ready.Load() == 0 || b.members.Load() != running || (digest != 0 && b.digest.Load() != digest) {
			return false
		}
		if b.spiking.Load() {
			return false
		}
		digest = b.digest.Load()
	}
	return true
}

// convergeTimeout is the time limit for membership to converge. It is generous
// to allow for a heavily loaded machine.
const convergeTimeout = time.Minute

// waitConverged waits until membership converges or convergeTimeout elapses.
func (r *run) waitConverged(ctx context.Context) error {
	return r.waitFor(ctx, r.converged, "membership did not converge")
}

// waitFor waits until condition holds. After convergeTimeout, it returns an error
// with the text failure.
func (r *run) waitFor(ctx context.Context, condition func() bool, failure string) error {
	ctx, cancel := context.WithTimeoutCause(ctx, convergeTimeout, fmt.Errorf("%s within %v", failure, convergeTimeout))
	defer cancel()
	for !condition() {
		if ctx.Err() != nil {
			return fmt.Errorf("%s: %w", r.phase, context.Cause(ctx))
		}
		sleep(ctx, 5*time.Millisecond)
	}
	return nil
}
