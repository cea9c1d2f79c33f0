//go:build !race

package bytestore

const raceEnabled = false
