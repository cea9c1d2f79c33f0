//go:build !fewshards

package ring

const shardBits = 12
