// Package rows generates database rows in JSON, for tests of packing. Equal arguments
// give equal rows.
package rows

import (
	"fmt"
	"math/rand/v2"
)

const (
	letters   = "abcdefghijklmnopqrstuvwxyz"
	hexDigits = "0123456789abcdef"
)

// Account returns a row of about 330 bytes. About half of it is text that all
// accounts share, and the rest is random.
func Account(id int) string {
	r := rand.New(rand.NewPCG(uint64(id), 1))
	timestamp := func() string {
		return fmt.Sprintf("2026-%02d-%02dT%02d:%02d:%02dZ",
			1+r.IntN(12), 1+r.IntN(28), r.IntN(24), r.IntN(60), r.IntN(60))
	}
	return fmt.Sprintf(`{"id":%d,"public_id":%q,"email":"%s@mail.example","display_name":%q,`+
		`"password_hash":%q,"role":%q,"login_count":%d,"email_verified":%t,`+
		`"created_at":%q,"updated_at":%q,"deleted_at":null}`,
		id, word(r, hexDigits, 32), word(r, letters, 8), word(r, letters, 12),
		word(r, hexDigits, 40), []string{"member", "editor", "admin"}[r.IntN(3)], r.IntN(500), r.IntN(2) == 0,
		timestamp(), timestamp())
}

// OfFormat returns a row of about 300 bytes, whose column names depend only on format.
func OfFormat(format, id int) string {
	names := rand.New(rand.NewPCG(uint64(format), 2))
	values := rand.New(rand.NewPCG(uint64(id), 3))
	row := fmt.Appendf(nil, `{"id":%d`, id)
	for range 12 {
		row = fmt.Appendf(row, `,%q:%d`, word(names, letters, 16), values.IntN(100_000))
	}
	return string(row) + "}"
}

// Random returns size random bytes, which cannot be packed.
func Random(id, size int) string {
	r := rand.New(rand.NewPCG(uint64(id), 4))
	b := make([]byte, size)
	for i := range b {
		b[i] = byte(r.Uint32())
	}
	return string(b)
}

func word(r *rand.Rand, alphabet string, size int) string {
	b := make([]byte, size)
	for i := range b {
		b[i] = alphabet[r.IntN(len(alphabet))]
	}
	return string(b)
}
