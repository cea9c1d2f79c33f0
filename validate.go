package peercache

import (
	"cmp"
	"fmt"
	"net"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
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

// Duration records a problem if d is negative, or so short that its unit is probably
// missing, as in "TTL: 300".
func (f *problemList) Duration(field string, d time.Duration) {
	f.If(d < 0, field, "%v is negative", d)
	f.If(d > 0 && d < time.Millisecond,
		field, "%v is less than 1ms; the unit is probably missing (for seconds, write %d * time.Second)", d, int64(d))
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

// validateOptions checks the options for a cache on node n and fills in the defaults.
// It returns a *ConfigError that lists every problem.
func validateOptions(o *Options[any], n *node) error {
	var f problemList
	f.Duration("LoadTimeout", o.LoadTimeout)
	f.Duration("TTL", o.TTL)
	f.Duration("NegativeTTL", o.NegativeTTL)
	f.Duration("NearTTL", o.NearTTL)
	f.Negative("MaxBytes", o.MaxBytes)
	f.Negative("MinBytes", o.MinBytes)
	f.If(o.MaxBytes > 0 && o.MinBytes > o.MaxBytes, "MinBytes", "%d exceeds MaxBytes (%d)", o.MinBytes, o.MaxBytes)
	f.Duration("IdleTTL", o.IdleTTL)
	f.If(o.IdleTTL >= time.Millisecond && o.IdleTTL < time.Second, "IdleTTL", "%v is less than a second", o.IdleTTL)
	f.Negative("MaxLoads", int64(o.MaxLoads))
	f.Negative("LoadManyMax", int64(o.LoadManyMax))
	f.If(o.LoadManyMax > 0 && o.LoadMany == nil, "LoadManyMax", "%d requires LoadMany", o.LoadManyMax)
	f.If(o.TTL > 0 && o.NearTTL > o.TTL && o.TTLFor == nil, "NearTTL", "%v exceeds TTL (%v)", o.NearTTL, o.TTL)
	if limit := n.memory.Limit(); !limit.IsDefault() && !n.cfg.Client {
		f.If(o.MaxBytes > limit.Bytes, "MaxBytes", "%d exceeds Config.MaxBytes (%d)", o.MaxBytes, limit.Bytes)
	}
	for i, err := range o.Errors {
		f.If(err == nil, fmt.Sprintf("Errors[%d]", i), "nil")
	}
	checkFreshness(o, &f)
	checkConsistency(o, n, &f)
	o.LoadTimeout = cmp.Or(o.LoadTimeout, defaultLoadTimeout)
	o.LoadManyMax = cmp.Or(o.LoadManyMax, defaultLoadManyMax)
	if len(f) > 0 {
		return &ConfigError{typeName: "Options", Problems: f}
	}
	return nil
}

// checkFreshness adds a problem to f for each invalid use of the options that
// control refreshes, stale values and tags.
func checkFreshness(o *Options[any], f *problemList) {
	const notLinearizable = "not supported if Consistency is Linearizable"
	for _, field := range []struct {
		name  string
		value time.Duration
	}{
		{"RefreshAfter", o.RefreshAfter}, {"StaleIfError", o.StaleIfError}, {"StaleTimeout", o.StaleTimeout},
		{"ErrorBackoff", o.ErrorBackoff}, {"SourceLag", o.SourceLag},
	} {
		f.Duration(field.name, field.value)
		f.If(field.value > protocol.MaxTTL, field.name, "%v is more than 100 years", field.value)
		f.If(field.value > 0 && o.Consistency == Linearizable, field.name, notLinearizable)
	}
	if o.Load == nil && o.LoadMany == nil {
		f.If(o.RefreshAfter > 0, "RefreshAfter", "%v requires Load or LoadMany", o.RefreshAfter)
		f.If(o.StaleTimeout > 0, "StaleTimeout", "%v requires Load or LoadMany", o.StaleTimeout)
	}
	f.If(o.TTL > 0 && o.RefreshAfter >= o.TTL, "RefreshAfter", "%v is not less than TTL (%v)", o.RefreshAfter, o.TTL)
	f.If(o.StaleTimeout > 0 && o.StaleIfError == 0, "StaleTimeout", "%v requires StaleIfError", o.StaleTimeout)
	f.If(!(o.TTLJitter >= 0 && o.TTLJitter <= 1), "TTLJitter", "%v is not between 0 and 1", o.TTLJitter)
	f.If(o.TTLJitter > 0 && o.TTL == 0 && o.TTLFor == nil && o.NegativeTTL == 0,
		"TTLJitter", "%v requires TTL, TTLFor or NegativeTTL", o.TTLJitter)
	f.If(o.TTLJitter > 0 && o.Consistency == Linearizable, "TTLJitter", notLinearizable)
	f.If(o.TagsFor != nil && o.Consistency == Linearizable, "TagsFor", notLinearizable)
}

// checkConsistency adds a problem to f for each option that conflicts with the
// cache's consistency model.
func checkConsistency(o *Options[any], n *node, f *problemList) {
	f.If(o.Consistency > Linearizable,
		"Consistency", "%d is neither Available nor Linearizable", o.Consistency)
	if o.Consistency == Available {
		return
	}
	f.If(n.cfg.Consensus == nil, "Consistency",
		"Linearizable requires Config.Consensus; "+
			"set it to consensus.New(consensus.Options{}) on all members")
	f.If(o.IdleTTL != 0, "IdleTTL", "not supported by Linearizable caches")
	f.If(o.MinBytes != 0, "MinBytes", "not supported by Linearizable caches, which never evict")
	f.If(o.NearTTL != 0, "NearTTL", "not supported by Linearizable caches, which allow no stale reads")
	f.If(o.ReadReplicas, "ReadReplicas", "not supported by Linearizable caches, whose leader serves all reads")
	const noLoads = "not supported by Linearizable caches, which have no loader; use an Available cache"
	f.If(o.Load != nil, "Load", noLoads)
	f.If(o.LoadMany != nil, "LoadMany", noLoads)
	f.If(o.LoadTimeout != 0, "LoadTimeout", noLoads)
	f.If(o.MaxLoads != 0, "MaxLoads", noLoads)
	f.If(o.NegativeTTL != 0, "NegativeTTL", noLoads)
	f.If(o.TTLFor != nil, "TTLFor", noLoads)
}
