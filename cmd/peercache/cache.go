package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/raw"
	"github.com/peercache/peercache/report"
)

// A target is an existing cache of the cluster, opened without its value type.
type target struct {
	*peercache.Cache[raw.Value]
	status report.Total // zero if the members do not report the cache
}

// withCache connects to the cluster and calls f with the cache named by the
// -cache flag. It fails if that cache does not exist, because a write would
// create it.
func (t *tool) withCache(ctx context.Context, f func(ctx context.Context, cache target) error) error {
	ctx, cancel := context.WithTimeout(ctx, t.timeout)
	defer cancel()
	return t.withNode(ctx, func(node *peercache.Node) error {
		r, err := reportOn(ctx, node, t.name)
		if err != nil {
			return err
		}
		status, listed := findCache(r, t.name)
		options := peercache.Options[raw.Value]{Codec: raw.Codec{}}
		// The writer decides when a value expires. An absent option parses as zero.
		options.TTL, _ = time.ParseDuration(status.Options["TTL"])
		options.IdleTTL, _ = time.ParseDuration(status.Options["IdleTTL"])
		if t.linear || status.Linearizable {
			if listed && !status.Linearizable {
				return fmt.Errorf("cache %q is not Linearizable; omit -linearizable", t.name)
			}
			if !listed && r.AboutGroup() == "" {
				return noCacheError(r, t.name) // Opening it would start a consensus group.
			}
			options.Consistency = peercache.Linearizable
		}
		cache, err := peercache.New(node, t.name, options)
		if err != nil {
			return asUsageError(err)
		}
		defer cache.Close()
		// A report omits the smallest of many caches.
		if !listed {
			if count, err := cache.Len(ctx); err != nil {
				return err
			} else if count == 0 {
				return noCacheError(r, t.name)
			}
		}
		return f(ctx, target{cache, status})
	})
}

// reportAttempts limits reportOn's queries when members respond too late.
const reportAttempts = 5

// reportOn returns a report that describes the named cache, if a member that
// responds in time has created it.
func reportOn(ctx context.Context, node *peercache.Node, name string) (*report.Cluster, error) {
	for attempt := 1; ; attempt++ {
		r := node.Report(ctx, report.Options{})
		if c, _ := findCache(r, name); c.Members > 0 || allResponded(r) || attempt == reportAttempts {
			return r, nil
		}
		select {
		case <-time.After(100 * time.Millisecond):
		case <-ctx.Done():
			return nil, fmt.Errorf("look for cache %q: %w", name, ctx.Err())
		}
	}
}

func allResponded(r *report.Cluster) bool {
	return !slices.ContainsFunc(r.Members, func(m report.Member) bool { return m.Node == nil })
}

func findCache(r *report.Cluster, name string) (report.Total, bool) {
	if i := slices.IndexFunc(r.Caches, func(c report.Total) bool { return c.Name == name }); i >= 0 {
		return r.Caches[i], true
	}
	return report.Total{}, false
}

func noCacheError(r *report.Cluster, name string) error {
	if !allResponded(r) {
		return fmt.Errorf("cache %q not found, but not all members responded in time", name)
	}
	var names []string
	for _, c := range r.Caches {
		names = append(names, c.Name)
	}
	return fmt.Errorf("cache %q not found; the cluster's caches are %q", name, names)
}

// codecName returns the description of the codec that the cache's readers use.
func (c target) codecName(ctx context.Context) (string, error) {
	if slices.ContainsFunc(c.status.Mismatches, func(d report.Difference) bool { return d.Option == "Codec" }) {
		return "", fmt.Errorf("the members use different codecs for cache %q", c.Name())
	}
	if c.status.Members > 0 {
		return c.status.Options["Codec"], nil
	}
	// Only clients have created the cache, so go by a value that they wrote.
	for e, err := range c.All(ctx, "") {
		return e.Value.Codec, err
	}
	return "", fmt.Errorf("the codec of cache %q is unknown: it is empty, and no member has created it", c.Name())
}

// encode returns data as a value that the cache's readers can decode. It refuses
// codecs such as JSON, because even valid data may not fit the readers' Go type.
func (c target) encode(ctx context.Context, data []byte) (raw.Value, error) {
	name, err := c.codecName(ctx)
	if err != nil {
		return raw.Value{}, err
	}
	var id uint16
	switch name {
	case codec.NameOf(codec.BytesID):
		id = codec.BytesID
	case codec.NameOf(codec.StringID):
		id = codec.StringID
	case codec.NameOf(itemCodecID()):
		id = itemCodecID()
		data, err = front.Codec{}.Append(nil, front.Item{Value: data})
	default:
		err = fmt.Errorf("cache %q holds Go values encoded as %s; "+
			"set writes only to caches of string, []byte or front.Item", c.Name(), name)
	}
	if err != nil {
		return raw.Value{}, err
	}
	return raw.Codec{}.DecodeOf(id, data)
}

// decodeItem decodes data if the named codec is front.Codec.
func decodeItem(codecName string, data []byte) (front.Item, bool) {
	if codecName != codec.NameOf(itemCodecID()) {
		return front.Item{}, false
	}
	item, err := front.Codec{}.Decode(data)
	return item, err == nil
}

func itemCodecID() uint16 {
	_, id, _ := codec.For[front.Item](front.Codec{}) // never fails for a custom codec
	return id
}
