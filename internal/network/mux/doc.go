// Package mux multiplexes concurrent calls over a single connection between two
// peers, and implements the handshake that authenticates such a connection. The
// protocol is symmetric: either side may call the other. Package peer uses it
// for all traffic between nodes.
//
// Callers append their frames to the connection's buffer, and the accumulated frames
// are sent with one Write: by a [Flusher] or by the caller if the socket accepts them
// at once, and otherwise by a writer goroutine. A reader goroutine handles incoming
// frames. It serves a request inline if Options.Fast accepts it, and otherwise
// starts a goroutine for it. Bodies larger than Options.ChunkThreshold are sent
// in chunks interleaved with other frames, so that a large value does not delay
// small calls.
//
// The package uses these terms:
//
//   - A call is a request together with its replies.
//   - A packet is a one-way datagram.
//   - A stream is a large body being sent in chunks.
//   - An assembly is a large body being received in chunks.
//   - A batch is the data that the writer sends in one iteration.
//
// Every size read from the network is checked against a limit before memory is
// allocated for it. The package blocks only on channels and on the given
// net.Conn, and never while holding a lock that another goroutine needs, so it
// works inside a testing/synctest bubble.
package mux
