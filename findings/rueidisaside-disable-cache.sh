#!/usr/bin/env bash
# rueidisaside 1.0.74: with DisableCache, a Get that finds another caller's load in
# progress is never woken. It waits for its whole TTL and fails, although the value
# has been stored. Needs redis-server (tested with 7.0.15).
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"time"

	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidisaside"
)

func main() {
	for _, disable := range []bool{false, true} {
		client, err := rueidisaside.NewClient(rueidisaside.ClientOption{ClientOption: rueidis.ClientOption{
			InitAddress:  []string{"redis.sock"},
			DisableCache: disable,
			DialFn: func(addr string, d *net.Dialer, _ *tls.Config) (net.Conn, error) {
				return d.Dial("unix", addr)
			},
		}})
		if err != nil {
			panic(err)
		}
		ctx, key, loading := context.Background(), fmt.Sprint(disable), make(chan bool, 2)
		load := func(context.Context, string) (string, error) {
			loading <- true
			time.Sleep(time.Second)
			return "value", nil
		}
		go client.Get(ctx, time.Minute, key, load)
		<-loading
		_, err = client.Get(ctx, 4*time.Second, key, load)
		stored, _ := client.Get(ctx, time.Minute, key, nil)
		fmt.Printf("DisableCache=%v stored=%s error=%v\n", disable, stored, err)
	}
}
GO

go mod init finding 2> /dev/null
go get github.com/redis/rueidis/rueidisaside@v1.0.74 2> /dev/null
redis-server --port 0 --unixsocket redis.sock --save '' > /dev/null &
until [ -S redis.sock ]; do kill -0 $!; sleep 0.1; done
go run . | tee got
diff - got <<'WANT'
DisableCache=false stored=value error=<nil>
DisableCache=true stored=value error=context deadline exceeded
WANT
