package phrase_test

import (
	"bytes"
	"compress/flate"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/phrase"
	"github.com/peercache/peercache/internal/testing/rows"
)

func samplesOf(row func(id int) string) [][]byte {
	samples := make([][]byte, 256)
	for i := range samples {
		samples[i] = []byte(row(i))
	}
	return samples
}

func random400(id int) string { return rows.Random(id, 400) }

// requireRoundTrip returns the packed length of value.
func requireRoundTrip(t *testing.T, table *phrase.Table, value []byte) int {
	t.Helper()
	packed := table.Pack(nil, value)
	require.LessOrEqual(t, len(packed), (3*len(value)+1)/2)
	const guard = "guard"
	buf := append(make([]byte, len(value)), guard...)
	table.Unpack(buf[:len(value)], slices.Clip(packed))
	require.Equal(t, string(value)+guard, string(buf))
	return len(packed)
}

func TestRowsPackToLessThanHalf(t *testing.T) {
	table := phrase.Learn(samplesOf(rows.Account))
	for id := 1000; id < 1100; id++ {
		row := []byte(rows.Account(id))
		require.Less(t, requireRoundTrip(t, table, row), len(row)/2)
	}
}

// A new member receives the rows of all formats at once, which an old member has seen in turn.
func TestOneTableSuitsSeveralFormats(t *testing.T) {
	for formats := 1; formats <= 5; formats++ {
		row := func(id int) string { return rows.OfFormat(id%formats, id) }
		table := phrase.Learn(samplesOf(row))
		for id := 1000; id < 1100; id++ {
			require.Less(t, requireRoundTrip(t, table, []byte(row(id))), len(row(id))/3, "%d formats", formats)
		}
	}
}

func TestAnyTablePacksAnyValue(t *testing.T) {
	kinds := map[string]func(id int) string{
		"accounts": rows.Account,
		"random":   random400,
		"empty":    func(int) string { return "" },
		"zeros":    func(id int) string { return strings.Repeat("\x00", id) },
		"equal":    func(int) string { return rows.Account(1) },
		"many phrases": func(id int) string {
			return rows.OfFormat(id%8, id) + rows.OfFormat(8+id%12, id) + rows.Random(id%4, 1400)
		},
		"short periods": func(id int) string { return strings.Repeat("abcde"[:1+id%5], id) },
	}
	for name, sample := range kinds {
		t.Run(name, func(t *testing.T) {
			table := phrase.Learn(samplesOf(sample))
			for _, value := range kinds {
				whole := []byte(value(300))
				for n := range min(len(whole), 200) {
					requireRoundTrip(t, table, whole[:n])
				}
				requireRoundTrip(t, table, whole)
			}
		})
	}
	requireRoundTrip(t, phrase.Learn(nil), []byte("no samples"))
}

func TestPackAppends(t *testing.T) {
	table := phrase.Learn(samplesOf(rows.Account))
	row := []byte(rows.Account(1))
	require.Equal(t, "prefix"+string(table.Pack(nil, row)), string(table.Pack([]byte("prefix"), row)))
}

// The fuzzer chooses the text that the samples share.
func FuzzRoundTrip(f *testing.F) {
	f.Add([]byte(rows.Account(1)), []byte(rows.Account(2)))
	f.Add(bytes.Repeat([]byte{0}, 100), bytes.Repeat([]byte{0}, 65))
	f.Add([]byte("abcd"), []byte{})
	f.Fuzz(func(t *testing.T, shared, value []byte) {
		shared = shared[:min(len(shared), 512)]
		samples := make([][]byte, 20)
		for i := range samples {
			samples[i] = slices.Insert(slices.Clone(shared), i%(len(shared)+1), byte(i))
		}
		table := phrase.Learn(samples)
		requireRoundTrip(t, table, value)
		requireRoundTrip(t, table, slices.Concat(shared, value, shared))
	})
}

// A compressor learns from samples, and returns a function for the compressed length of a value.
type compressor func(samples [][]byte) (lengthOf func(value []byte) int)

func phraseTable(samples [][]byte) func([]byte) int {
	table := phrase.Learn(samples)
	return func(value []byte) int { return len(table.Pack(nil, value)) }
}

func flateDictionary(samples [][]byte) func([]byte) int {
	dict := slices.Concat(samples[:100]...)
	return func(value []byte) int {
		var out bytes.Buffer
		w, _ := flate.NewWriterDict(&out, flate.BestCompression, dict) // The level is valid.
		w.Write(value)
		w.Close()
		return out.Len()
	}
}

// revealsSecret reports whether a row is shorter if its guess equals a secret than if the guess
// has the same letters in another order. The secret is in the row itself, or in sharedBy samples.
func revealsSecret(learn compressor, sharedBy int) bool {
	tokenOf := func(id int) string { return fmt.Sprintf("%x", rows.Random(id, 16)) }
	row := func(token, guess string) string { return fmt.Sprintf(`{"token":%q,"search":%q}`, token, guess) }
	secret := tokenOf(-1)
	lengthOf := learn(samplesOf(func(id int) string {
		if id < sharedBy {
			return row(secret, tokenOf(id))
		}
		return row(tokenOf(1000+id), tokenOf(id))
	}))
	ownToken := secret
	if sharedBy > 0 {
		ownToken = tokenOf(-2)
	}
	right := lengthOf([]byte(row(ownToken, secret)))
	r := rand.New(rand.NewPCG(1, 1))
	for range 20 {
		guess := []byte(secret)
		r.Shuffle(len(guess), func(i, j int) { guess[i], guess[j] = guess[j], guess[i] })
		// The first and last letters can join the surrounding phrases, which changes a few bits.
		if lengthOf([]byte(row(ownToken, string(guess)))) <= right+2 {
			return false
		}
	}
	return true
}

func TestLengthRevealsNoSecret(t *testing.T) {
	for name, sharedBy := range map[string]int{"in the same row": 0, "in one sample": 1, "in 12 of 256 samples": 12} {
		t.Run(name, func(t *testing.T) {
			require.False(t, revealsSecret(phraseTable, sharedBy))
			require.True(t, revealsSecret(flateDictionary, sharedBy), "the test must detect the leak of a dictionary")
		})
	}
}

// SECURITY.md states this limit.
func TestSecretOfASixteenthOfTheRowsBecomesAPhrase(t *testing.T) {
	require.True(t, revealsSecret(phraseTable, 16))
}

// One row can be stored under many keys, such as a user under each of its sessions.
func TestEqualSamplesCountOnce(t *testing.T) {
	repeated := func(samples [][]byte) func([]byte) int {
		return phraseTable(append(samples, slices.Repeat(samples[:1], 100)...))
	}
	require.False(t, revealsSecret(repeated, 1))
}

func BenchmarkLearn(b *testing.B) {
	for name, row := range map[string]func(int) string{
		"accounts": rows.Account,
		"random":   func(id int) string { return rows.Random(id, 2048) },
		"digits":   func(id int) string { return fmt.Sprintf("%o", []byte(rows.Random(id, 500))) },
	} {
		b.Run(name, func(b *testing.B) {
			samples := samplesOf(row)
			b.SetBytes(int64(len(slices.Concat(samples...))))
			b.ReportAllocs()
			for b.Loop() {
				phrase.Learn(samples)
			}
		})
	}
}

func BenchmarkPack(b *testing.B) {
	table := phrase.Learn(samplesOf(rows.Account))
	row := []byte(rows.Account(1000))
	var packed []byte
	for b.Loop() {
		packed = table.Pack(packed[:0], row)
	}
}

func BenchmarkUnpack(b *testing.B) {
	table := phrase.Learn(samplesOf(rows.Account))
	row := []byte(rows.Account(1000))
	packed := table.Pack(nil, row)
	for b.Loop() {
		table.Unpack(row, packed)
	}
}
