package peercache

import (
	"fmt"
	"net"
	"time"

	"github.com/peercache/peercache/internal/network/membership"
)

// A problemList collects validation messages for a ConfigError. Each message
// starts with a field name.
type problemList []string

// Add records a problem with the named field.
func (f *problemList) Add(field, format string, args ...any) {
	*f = append(*f, field+": "+fmt.Sprintf(format, args...))
}

// If records a problem with the named field if invalid is true.
func (f *problemList) If(invalid bool, field, format string, args ...any) {
	if invalid {
		f.Add(field, format, args...)
	}
}

// Error records err as a problem with the named field, unless err is nil.
func (f *problemList) Error(field string, err error) { f.If(err != nil, field, "%v", err) }

// Between records a problem unless v is in the range [lowest, limit].
func (f *problemList) Between(field string, v, lowest, limit int64) {
	f.If(v < lowest || v > limit, field, "%d is not between %d and %d", v, lowest, limit)
}

// Negative records a problem if v is negative.
func (f *problemList) Negative(field string, v int64) { f.If(v < 0, field, "%d is negative", v) }

// NegativeDuration records a problem if d is negative.
func (f *problemList) NegativeDuration(field string, d time.Duration) {
	f.If(d < 0, field, "%v is negative", d)
}

// Listen records a problem if addr is not a valid TCP listen address.
func (f *problemList) Listen(field, addr string) {
	if _, port, err := net.SplitHostPort(addr); err != nil {
		f.Error(field, err)
	} else if _, err := net.LookupPort("tcp", port); err != nil {
		f.Add(field, "invalid port %q", port)
	}
}

const (
	minSecretBytes  = 4  // shorter secrets are rejected
	safeSecretBytes = 16 // shorter secrets cause a warning
)

// unprotectedProblem describes an exposed node that does not authenticate its
// peers.
const unprotectedProblem = "Secret: not set, so anyone who reaches this node could read and write its caches; " +
	"generate a secret with `openssl rand -hex 32` and give it to every node " +
	"(or set TLS.ClientAuth and TLS.ClientCAs to require client certificates, or Open to accept any peer)"

// Secrets records a problem for each secret that is too short. It also records
// a problem if Config.AcceptSecrets is set without Config.Secret.
func (f *problemList) Secrets(secret string, accepted []string) {
	f.If(len(accepted) > 0 && secret == "", "AcceptSecrets", "requires Secret")
	f.If(secret != "" && len(secret) < minSecretBytes,
		"Secret", "must be at least %d bytes, got %d", minSecretBytes, len(secret))
	for i, s := range accepted {
		field := fmt.Sprintf("AcceptSecrets[%d]", i)
		f.If(s == "", field, "empty")
		f.If(s != "" && len(s) < minSecretBytes,
			field, "must be at least %d bytes, got %d", minSecretBytes, len(s))
	}
}

// weakSecrets returns the names of the Config fields whose secrets are shorter
// than recommended, and the recommended length in bytes.
func weakSecrets(secret string, accepted []string) (fields []string, safe int) {
	if secret != "" && len(secret) < safeSecretBytes {
		fields = append(fields, "Secret")
	}
	for i, s := range accepted {
		if len(s) < safeSecretBytes {
			fields = append(fields, fmt.Sprintf("AcceptSecrets[%d]", i))
		}
	}
	return fields, safeSecretBytes
}

// Seeds records a problem for each address that is neither a valid host:port nor
// a valid SRV name.
func (f *problemList) Seeds(field string, addrs []string) {
	for i, addr := range addrs {
		f.Error(fmt.Sprintf("%s[%d]", field, i), membership.CheckSeed(addr))
	}
}

const (
	minInterval = 10 * time.Millisecond
	maxInterval = time.Minute
	maxTimeout  = time.Hour
)

// Heartbeat records a problem if the probe interval or the timeout is out of
// range.
func (f *problemList) Heartbeat(interval, timeout time.Duration) {
	if interval < minInterval || interval > maxInterval {
		f.Add("Heartbeat.Interval", "%v is not between %v and %v", interval, minInterval, maxInterval)
	} else if timeout < 5*interval || timeout > maxTimeout {
		f.Add("Heartbeat.Timeout", "%v is not between five intervals (%v) and %v", timeout, 5*interval, maxTimeout)
	}
}

const minSnapshotInterval = time.Second

// Snapshots records the problems with Config.SnapshotDir and
// Config.SnapshotEvery.
func (f *problemList) Snapshots(dir string, every time.Duration, client bool) {
	f.If(dir != "" && client, "SnapshotDir", "cannot be set on a client, which stores no data")
	f.If(dir == "" && every != 0, "SnapshotEvery", "requires SnapshotDir")
	f.If(dir != "" && every != 0 && every < minSnapshotInterval,
		"SnapshotEvery", "%v is less than %v", every, minSnapshotInterval)
}
