package peercache

import (
	"fmt"
	"net"
	"time"

	"github.com/peercache/peercache/internal/network/peer"
)

// faultList has a line for each fault. Each begins with the field's name.
type faultList []string

// Add notes a fault of a field.
func (f *faultList) Add(field, format string, args ...any) {
	*f = append(*f, field+": "+fmt.Sprintf(format, args...))
}

// If notes a fault when there is one.
func (f *faultList) If(wrong bool, field, format string, args ...any) {
	if wrong {
		f.Add(field, format, args...)
	}
}

// Error notes an error of a field, unless it is nil.
func (f *faultList) Error(field string, err error) { f.If(err != nil, field, "%v", err) }

// Between notes when a number is out of its bounds.
func (f *faultList) Between(field string, v, least, most int64) {
	f.If(v < least || v > most, field, "%d is not between %d and %d", v, least, most)
}

// Negative notes when a number is negative.
func (f *faultList) Negative(field string, v int64) { f.If(v < 0, field, "%d is negative", v) }

// NegativeTime notes when a time is negative.
func (f *faultList) NegativeTime(field string, d time.Duration) {
	f.If(d < 0, field, "%v is negative", d)
}

// Listen notes when nothing can listen on an address.
func (f *faultList) Listen(field, addr string) {
	if _, port, err := net.SplitHostPort(addr); err != nil {
		f.Error(field, err)
	} else if _, err := net.LookupPort("tcp", port); err != nil {
		f.Add(field, "bad port %q", port)
	}
}

const (
	leastSecret = 4  // bytes; fewer are tried out in no time
	safeSecret  = 16 // bytes; fewer can be guessed
)

// Secrets notes when a secret, or one that is accepted beside it, is tried out in no time.
func (f *faultList) Secrets(secret string, accepted []string) {
	f.If(len(accepted) > 0 && secret == "", "AcceptSecrets", "given without Secret")
	f.If(secret != "" && len(secret) < leastSecret, "Secret", "%d bytes, at least %d are needed", len(secret), leastSecret)
	for i, s := range accepted {
		field := fmt.Sprintf("AcceptSecrets[%d]", i)
		f.If(s == "", field, "empty")
		f.If(s != "" && len(s) < leastSecret, field, "%d bytes, at least %d are needed", len(s), leastSecret)
	}
}

// weakSecrets returns the fields of secrets that can be guessed, and how many bytes are safe.
func weakSecrets(secret string, accepted []string) (fields []string, safe int) {
	if secret != "" && len(secret) < safeSecret {
		fields = append(fields, "Secret")
	}
	for i, s := range accepted {
		if len(s) < safeSecret {
			fields = append(fields, fmt.Sprintf("AcceptSecrets[%d]", i))
		}
	}
	return fields, safeSecret
}

// Addrs notes which addresses to join by are none.
func (f *faultList) Addrs(field string, addrs []string) {
	for i, addr := range addrs {
		f.Error(fmt.Sprintf("%s[%d]", field, i), peer.CheckHostPort(addr))
	}
}

const (
	minInterval = 10 * time.Millisecond
	maxInterval = time.Minute
	maxTimeout  = time.Hour
)

// Heartbeat notes when members could not watch each other by these times.
func (f *faultList) Heartbeat(interval, timeout time.Duration) {
	if interval < minInterval || interval > maxInterval {
		f.Add("Heartbeat.Interval", "%v is not between %v and %v", interval, minInterval, maxInterval)
	} else if timeout < 5*interval || timeout > maxTimeout {
		f.Add("Heartbeat.Timeout", "%v is not between five intervals, %v, and %v", timeout, 5*interval, maxTimeout)
	}
}

const minEvery = time.Second

// Snapshots notes when a node cannot write snapshots of itself so.
func (f *faultList) Snapshots(dir string, every time.Duration, client bool) {
	f.If(dir != "" && client, "SnapshotDir", "a Client holds nothing")
	f.If(dir == "" && every != 0, "SnapshotEvery", "given without SnapshotDir")
	f.If(dir != "" && every != 0 && every < minEvery, "SnapshotEvery", "%v is less than %v", every, minEvery)
}
