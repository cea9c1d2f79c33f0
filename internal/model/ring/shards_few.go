//go:build fewshards

package ring

// Tests of whole clusters take a fraction of the time with fewer shards. Nothing else is built with this tag.
const shardBits = 9
