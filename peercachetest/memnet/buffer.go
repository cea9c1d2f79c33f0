package memnet

// maxIdleBuffer is the largest capacity, in bytes, that a buffer retains when
// it becomes empty.
const maxIdleBuffer = 32 << 10

// buffer is a ring buffer of bytes that grows as needed. The caller is
// responsible for limiting its size.
type buffer struct {
	ring []byte
	head int // index of the first byte
	n    int // number of bytes stored
}

func (b *buffer) write(p []byte) {
	if need := b.n + len(p); need > len(b.ring) {
		b.grow(need)
	}
	tail := b.head + b.n
	if tail >= len(b.ring) {
		tail -= len(b.ring)
	}
	copied := copy(b.ring[tail:], p)
	copy(b.ring, p[copied:])
	b.n += len(p)
}

func (b *buffer) grow(need int) {
	size := max(512, 2*len(b.ring))
	for size < need {
		size *= 2
	}
	ring := make([]byte, size)
	held := copy(ring, b.ring[b.head:min(b.head+b.n, len(b.ring))])
	copy(ring[held:], b.ring[:b.n-held])
	b.ring = ring
	b.head = 0
}

// read moves up to limit bytes to p and returns the number of bytes moved. The
// buffer must contain at least limit bytes.
func (b *buffer) read(p []byte, limit int) int {
	p = p[:min(len(p), limit)]
	copied := copy(p, b.ring[b.head:])
	copy(p[copied:], b.ring)
	b.drop(len(p))
	return len(p)
}

func (b *buffer) drop(n int) {
	b.n -= n
	b.head += n
	if b.head >= len(b.ring) {
		b.head -= len(b.ring)
	}
	if b.n == 0 {
		b.head = 0
		if len(b.ring) > maxIdleBuffer {
			b.ring = nil
		}
	}
}
