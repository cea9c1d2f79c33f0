package protocol

import (
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestErrorf(t *testing.T) {
	inner := fmt.Errorf("peercache: unavailable: %w", io.EOF)
	err := Errorf("join %s: %w", "a:1", Errorf("handshake: %w, %w", inner, io.ErrClosedPipe))
	require.EqualError(t, err, "peercache: join a:1: handshake: unavailable: EOF, io: read/write on closed pipe")
	for _, target := range []error{io.EOF, io.ErrClosedPipe, inner} {
		require.ErrorIs(t, err, target)
	}
	require.EqualError(t, errors.Join(err), err.Error())
	require.Equal(
		t,
		`peercache: key "peercache: 42": dial db.peercache: no such host`,
		ErrorText(`peercache: key "peercache: 42": peercache: peercache: dial db.peercache: no such host`),
	)
}
