package front_test

import (
	"bufio"
	"context"
	"fmt"
	"net"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
)

func ExampleServer() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		panic(err)
	}
	defer node.Close()
	shared, err := peercache.New(node, "shared", peercache.Options[front.Item]{Codec: front.Codec{}})
	if err != nil {
		panic(err)
	}
	server := &front.Server{Cache: shared}
	// The standard ports are 11211 for memcached and 6379 for Redis.
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(err)
	}
	go server.Serve(ln)
	defer server.Close()

	// Send raw memcached commands. Any memcached or Redis client library would
	// work as well.
	conn, err := net.Dial("tcp", ln.Addr().String())
	if err != nil {
		panic(err)
	}
	defer conn.Close()
	fmt.Fprint(conn, "set greeting 0 60 5\r\nhello\r\n", "get greeting\r\n")
	answers := bufio.NewScanner(conn)
	for answers.Scan() && answers.Text() != "END" {
		fmt.Println(answers.Text())
	}
	item, err := shared.Get(ctx, "greeting")
	fmt.Printf("%s, %v\n", item.Value, err)
	// Output:
	// STORED
	// VALUE greeting 0 5
	// hello
	// hello, <nil>
}
