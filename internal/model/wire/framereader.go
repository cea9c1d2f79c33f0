package wire

import (
	"io"
)

// A FrameReader's buffer starts at initialBufferSize and doubles, up to
// ReadBufferSize, whenever a read fills it. The buffer exceeds that size only
// to hold a larger frame. Even then it only doubles as data arrives, so a peer
// cannot force a large allocation just by declaring a large frame. The buffer
// shrinks back after shrinkAfterFills reads that did not need the extra space.
const (
	initialBufferSize = 4 << 10
	ReadBufferSize    = 64 << 10
	shrinkAfterFills  = 64
)

// FrameReader reads frames from a stream. One Read of the stream can deliver
// many small frames, which are parsed without copying. The buffer never exceeds
// ReadBufferSize or the largest frame, whichever is larger. A FrameReader is
// not safe for concurrent use.
type FrameReader struct {
	r              io.Reader
	max            int
	buf            []byte // buf[at:end] holds the unparsed data
	at, end        int
	full           bool // whether the last read filled the buffer
	oversizedFills int  // consecutive reads for which buf was larger than needed
}

// NewFrameReader returns a FrameReader that reads from r. Frames larger than
// max bytes, including the header, are rejected before memory is allocated for
// them.
func NewFrameReader(r io.Reader, max int) *FrameReader {
	return &FrameReader{r: r, max: max}
}

// Next decodes the next buffered frame into f. It returns false if no complete
// frame is buffered, in which case the caller must call Fill. f.Body is valid
// until the next Fill. The only recoverable error is [ErrCritical], after which
// f is valid except for f.Fields.
func (r *FrameReader) Next(f *Frame) (bool, error) {
	size, err := Parse(r.buf[r.at:r.end], r.max, f)
	if size == 0 {
		return false, err
	}
	r.at += size
	return true, err
}

// Partial decodes the incomplete frame that remains in the buffer after Next
// has returned false. It sets f.Body to the part of the body received so far
// and returns the number of missing bytes. It returns ok == false if there is
// no such frame or its header and fields are incomplete.
func (r *FrameReader) Partial(f *Frame) (missing int, ok bool) {
	b := r.buf[r.at:r.end]
	size, err := frameSize(b, r.max)
	if err != nil || size <= len(b) || len(b) < HeaderSize {
		return 0, false
	}
	if n, err := parse(b, size, f); n == 0 || err != nil {
		return 0, false
	}
	return size - len(b), true
}

// Skip discards the buffered data. It is called after consuming the frame
// returned by Partial; the rest of that frame must then be read with ReadInto.
func (r *FrameReader) Skip() {
	r.at = 0
	r.end = 0
}

// ReadInto reads part of the current frame's body directly into p, bypassing
// the buffer. It reads from the stream once and at most len(p) bytes.
func (r *FrameReader) ReadInto(p []byte) (int, error) { return r.read(p, true) }

// Fill reads once from the stream into the buffer and returns the number of
// bytes read. If limit is positive, it reads at most limit bytes. It blocks if
// the stream does, and returns io.ErrUnexpectedEOF if the stream ends in the
// middle of a frame.
func (r *FrameReader) Fill(limit int) (int, error) {
	if err := r.prepareBuffer(); err != nil {
		return 0, err
	}
	p := r.buf[r.end:]
	if limit > 0 && limit < len(p) {
		p = p[:limit]
	}
	n, err := r.read(p, r.end > r.at)
	r.end += n
	r.full = n > 0 && r.end == len(r.buf)
	return n, err
}

// read reads once from the stream into p. If midFrame is set, it converts
// io.EOF to io.ErrUnexpectedEOF.
func (r *FrameReader) read(p []byte, midFrame bool) (int, error) {
	for range 100 {
		n, err := r.r.Read(p)
		if n > 0 {
			return n, nil // the next Read will return any error again
		}
		if err == io.EOF && midFrame {
			err = io.ErrUnexpectedEOF
		}
		if err != nil {
			return 0, err
		}
	}
	return 0, io.ErrNoProgress
}

// prepareBuffer grows, shrinks or compacts the buffer so that it has space for
// more of the current frame.
func (r *FrameReader) prepareBuffer() error {
	need, err := frameSize(r.buf[r.at:r.end], r.max)
	if err != nil {
		return err
	}
	kept := r.end - r.at
	size := len(r.buf)
	if size <= ReadBufferSize || need > ReadBufferSize {
		r.oversizedFills = 0
	}
	switch {
	case size == 0:
		size = initialBufferSize
	case need > size && kept == size:
		size = min(need, 2*size)
	case r.full && size < ReadBufferSize:
		size = min(2*size, ReadBufferSize)
	case size > ReadBufferSize && need <= ReadBufferSize && kept < ReadBufferSize:
		r.oversizedFills++
		if r.oversizedFills > shrinkAfterFills {
			size = ReadBufferSize
		}
	}
	switch {
	case size != len(r.buf):
		buf := make([]byte, size)
		copy(buf, r.buf[r.at:r.end])
		r.buf = buf
		r.at = 0
		r.end = kept
	case kept == 0:
		r.at = 0
		r.end = 0
	case r.at > 0 && (size-r.at < max(need, HeaderSize) || size-r.end < size/4):
		// Move the incomplete frame to the front of the buffer.
		copy(r.buf, r.buf[r.at:r.end])
		r.at = 0
		r.end = kept
	}
	r.full = false
	return nil
}

// Read decodes the next frame into f, reading from the stream as needed. f.Body
// is valid until the next call. Read returns io.EOF if the stream ends between
// frames.
func (r *FrameReader) Read(f *Frame) error {
	for {
		if ok, err := r.Next(f); ok || err != nil {
			return err
		}
		if _, err := r.Fill(0); err != nil {
			return err
		}
	}
}

// Size returns the current size of the buffer in bytes.
func (r *FrameReader) Size() int { return len(r.buf) }

// Buffered returns the number of bytes that have been read but not yet parsed.
func (r *FrameReader) Buffered() int { return r.end - r.at }
