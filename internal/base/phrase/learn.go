package phrase

import (
	"bytes"
	"cmp"
	"iter"
	"slices"

	"github.com/cespare/xxhash/v2"
)

const (
	// minCommonSamples is the number of distinct samples in which a phrase must occur.
	minCommonSamples = 16
	// growthRounds is the number of times that Learn joins adjacent tokens. Each
	// round can double the length of a phrase, which frees tokens for other text.
	growthRounds = 8
)

// Learn returns a Table for values that resemble the samples. It is tuned for 256
// samples, of which a sixteenth must then contain each phrase. Equal samples count once.
// It takes 100 to 500 ns for each byte of the samples, and does not retain them.
func Learn(samples [][]byte) *Table {
	samples = slices.CompactFunc(slices.SortedFunc(slices.Values(samples), bytes.Compare), bytes.Equal)
	t := newTable(nil)
	for round := range growthRounds + 1 {
		// The last round only drops the phrases that longer phrases have replaced.
		phrases := bestPhrases(t.candidates(samples, round < growthRounds))
		t = newTable(phrases)
		if len(phrases) == 0 {
			break
		}
	}
	t.assignCodes(samples)
	return t
}

// newTable returns a Table that has no codes yet. It reorders the phrases.
func newTable(phrases []string) *Table {
	t := new(Table)
	for b := range literals {
		t.text[b][0] = byte(b)
		t.textLen[b] = 1
	}
	slices.SortStableFunc(phrases, func(a, b string) int { return cmp.Compare(len(a), len(b)) })
	for i, phrase := range phrases {
		token := uint16(literals + i)
		t.textLen[token] = uint8(copy(t.text[token][:], phrase))
		head := &t.first[bucket(t.text[token][:])]
		t.next[token] = *head
		*head = token
	}
	return t
}

// candidates cuts the samples into tokens, and yields each occurrence of a phrase
// with the index of its sample. If grow is set, it also yields each token joined
// with the tokens that follow it.
func (t *Table) candidates(samples [][]byte, grow bool) iter.Seq2[int, []byte] {
	return func(yield func(int, []byte) bool) {
		for i, rest := range samples {
			for len(rest) >= minPhraseBytes {
				n := int(t.textLen[t.match(rest)])
				if n > 1 && !yield(i, rest[:n]) {
					return
				}
				if grow && n < len(rest) && n < maxPhraseBytes {
					joined := n
					for joined == n || joined < minPhraseBytes {
						joined += int(t.textLen[t.match(rest[joined:])])
					}
					if !yield(i, rest[:min(joined, maxPhraseBytes)]) {
						return
					}
				}
				rest = rest[n:]
			}
		}
	}
}

// bestPhrases returns the common candidates that cover the most bytes.
func bestPhrases(candidates iter.Seq2[int, []byte]) []string {
	// Most candidates are rare. Counting them by hash first keeps them out of the map.
	byHash := make([]uint8, 1<<17)
	counter := func(phrase []byte) *uint8 { return &byHash[xxhash.Sum64(phrase)%uint64(len(byHash))] }
	for _, phrase := range candidates {
		if count := counter(phrase); *count < minCommonSamples {
			*count++
		}
	}

	type usage struct{ bytes, samples, lastSample int }
	usages := map[string]*usage{}
	var best []string
	for sample, phrase := range candidates {
		if *counter(phrase) < minCommonSamples {
			continue
		}
		u := usages[string(phrase)]
		if u == nil {
			u = &usage{lastSample: -1}
			usages[string(phrase)] = u
		}
		u.bytes += len(phrase)
		if u.lastSample != sample {
			u.lastSample = sample
			u.samples++
			if u.samples == minCommonSamples {
				best = append(best, string(phrase))
			}
		}
	}
	slices.SortStableFunc(best, func(a, b string) int { return cmp.Compare(usages[b].bytes, usages[a].bytes) })
	return best[:min(len(best), maxTokens-literals)]
}

// assignCodes gives each token a canonical prefix code that suits its frequency
// in the samples.
func (t *Table) assignCodes(samples [][]byte) {
	var counts [maxTokens]int
	for _, rest := range samples {
		for len(rest) > 0 {
			token := t.match(rest)
			counts[token]++
			rest = rest[t.textLen[token]:]
		}
	}
	t.codeLen = codeLengths(&counts)
	next := 0 // first unused element of byCode
	for length := uint8(1); length <= maxCodeBits; length++ {
		for token := range uint16(maxTokens) {
			if t.codeLen[token] != length {
				continue
			}
			t.code[token] = uint16(next / codeSpace(length))
			for range codeSpace(length) {
				t.byCode[next] = token*16 + uint16(length)
				next++
			}
		}
	}
}

// codeSpace returns the number of elements of Table.byCode that start with a
// code of the given length.
func codeSpace(length uint8) int { return 1 << (maxCodeBits - length) }

// codeLengths starts with the longest code for every token. It then keeps
// shortening the code that saves the most bits for the code space that this takes.
func codeLengths(counts *[maxTokens]int) (lengths [maxTokens]uint8) {
	for token := range lengths {
		lengths[token] = maxCodeBits
	}
	free := codeSpace(0) - maxTokens
	for {
		var best, bestGain int
		for token, count := range counts {
			if gain := count << lengths[token]; gain > bestGain && codeSpace(lengths[token]) <= free {
				best = token
				bestGain = gain
			}
		}
		if bestGain == 0 {
			return lengths
		}
		free -= codeSpace(lengths[best])
		lengths[best]--
	}
}
