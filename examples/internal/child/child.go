// Package child runs the current program as a child process, so that an example
// can start a cluster of real processes with a single command. Services that
// use peercache do not need this package.
package child

import (
	"io"
	"os"
	"os/exec"
	"sync"
	"time"
)

// stopTimeout is how long Stop waits before it kills the process.
const stopTimeout = 5 * time.Second

// A Process is a running child. It should exit when its standard input is closed,
// which also happens when the parent dies. Its standard error is the parent's.
type Process struct {
	Pid    int
	Stdin  io.WriteCloser
	Stdout io.Reader

	os   *os.Process
	wait func() error
}

// Start starts a child with additional environment variables of the form
// "name=value". The caller must call Stop or Kill.
func Start(env ...string) (*Process, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	cmd := exec.Command(self)
	cmd.Env = append(os.Environ(), env...)
	cmd.Stderr = os.Stderr
	p := &Process{wait: sync.OnceValue(cmd.Wait)}
	if p.Stdin, err = cmd.StdinPipe(); err != nil {
		return nil, err
	}
	if p.Stdout, err = cmd.StdoutPipe(); err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	p.os = cmd.Process
	p.Pid = cmd.Process.Pid
	return p, nil
}

// Signal sends a signal to the process.
func (p *Process) Signal(sig os.Signal) error { return p.os.Signal(sig) }

// Kill kills the process with SIGKILL and waits for it to exit. It has no
// effect if the process has already exited.
func (p *Process) Kill() {
	_ = p.os.Kill()
	_ = p.wait()
}

// Stop closes the standard input of the process and waits for it to exit. It kills
// a process that takes more than five seconds.
func (p *Process) Stop() {
	p.Stdin.Close()
	defer time.AfterFunc(stopTimeout, p.Kill).Stop()
	_ = p.wait()
}
