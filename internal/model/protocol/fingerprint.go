package protocol

import (
	"encoding/binary"

	"github.com/peercache/peercache/internal/model/wire"
)

// A Fingerprint is a hash of the names and types of a value's encoded fields, or 0 if
// they are unknown. Only loaded entries have a fingerprint.
type Fingerprint uint32

// fieldFingerprint is the tag of the extension field that holds an entry's fingerprint,
// in four big-endian bytes.
const fieldFingerprint = 2

// FingerprintIn returns the fingerprint in an entry's extensions. It does not allocate.
func FingerprintIn(x wire.Extensions) Fingerprint {
	if value := x.Get(fieldFingerprint); len(value) == 4 {
		return Fingerprint(binary.BigEndian.Uint32([]byte(value)))
	}
	return 0
}

// AddTo returns x with the fingerprint f.
func (f Fingerprint) AddTo(x wire.Extensions) wire.Extensions {
	if f == 0 {
		return x
	}
	return x.With(fieldFingerprint, binary.BigEndian.AppendUint32(nil, uint32(f)))
}

// Rejects reports whether an entry with the extensions x was loaded as a type with other
// fields. Such an entry is a miss for a cache whose type has the fingerprint f.
func (f Fingerprint) Rejects(x wire.Extensions) bool {
	other := FingerprintIn(x)
	return f != 0 && other != 0 && other != f
}

// fieldReplacement is the tag of the extension field that marks a loaded value which has
// replaced the entry of another release. The field holds the byte 1.
const fieldReplacement = 3

// AsReplacement returns x with the mark of a replacement.
func AsReplacement(x wire.Extensions) wire.Extensions { return x.With(fieldReplacement, []byte{1}) }

// IsReplacement reports whether an entry with the extensions x has replaced the entry of
// another release.
func IsReplacement(x wire.Extensions) bool { return x.Get(fieldReplacement) != "" }
