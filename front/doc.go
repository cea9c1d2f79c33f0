// Package front makes a peercache cache available to programs in any language.
// A [Server] serves the memcached text protocol, the Redis protocol (RESP) and
// HTTP on a single port, and detects each client's protocol from the first
// bytes that the client sends.
//
//	shared, err := peercache.New(node, "shared",
//		peercache.Options[front.Item]{Codec: front.Codec{}})
//	if err != nil { ... }
//	ln, err := net.Listen("tcp", "127.0.0.1:11211")
//	if err != nil { ... }
//	// A non-loopback address requires Server.Password or Server.Insecure.
//	server := &front.Server{Cache: shared}
//	go func() { log.Print(server.Serve(ln)) }()
//
// Every member of the cluster can run a Server, and all of them serve the same
// data. A value written through one server can be read through any other, so
// clients can fail over to another server when a process dies. See
// docs/FRONTS.md for the supported commands and the differences from memcached
// and Redis.
//
// To run a standalone server without writing any Go code, use the peercache
// command:
//
//	go run github.com/peercache/peercache/cmd/peercache serve -front 127.0.0.1:11211
package front
