package sim

import "github.com/peercache/peercache/internal/base/codec"

// This file runs two releases of a program side by side. Their types for cacheMixed
// decode each other's values, but have different fingerprints.

// withReleases returns plan with two releases.
func withReleases(plan func(*generator)) func(*generator) {
	return func(g *generator) {
		plan(g)
		g.script.Source.TwoReleases = true
	}
}

// releaseOf returns the release that a node runs.
func releaseOf(node int) codec.FixedFingerprint { return codec.FixedFingerprint(1 + node&1) }

type releaseCodec struct{ codec.FixedFingerprint }

func (releaseCodec) Append(dst []byte, v string) ([]byte, error) { return append(dst, v...), nil }
func (releaseCodec) Decode(data []byte) (string, error)          { return string(data), nil }

// checkRelease checks that read r does not return a value that the other release has
// loaded. writer is the write or load that produced the value. The final reads include
// probes of the stores, which have no type.
func (c *checker) checkRelease(r, writer *Op) {
	if c.source().TwoReleases && c.key[0] == cacheMixed && writer.Kind == Load && !r.isFinalRead() &&
		releaseOf(writer.Node) != releaseOf(r.Node) {
		c.violate("value of another release", "%v\nloaded by %v", r, writer)
	}
}
