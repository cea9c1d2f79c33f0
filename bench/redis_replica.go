package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/redis/go-redis/v9"
)

// redisReplicated names the contender that, like peercache, stores a write in two
// processes before it returns.
const redisReplicated = "Redis + replica, WAIT"

// waitMillis is the timeout of a WAIT command.
const waitMillis = 30_000

var errNotReplicated = errors.New("the Redis replica did not acknowledge a write")

// attachReplica makes one Redis server a replica of another, and waits until the
// replica acknowledges writes.
func attachReplica(primaryAddr, replicaAddr string) error {
	ctx := context.Background()
	primary := redis.NewClient(&redis.Options{Addr: primaryAddr, ReadTimeout: time.Minute})
	defer primary.Close()
	replica := redis.NewClient(&redis.Options{Addr: replicaAddr})
	defer replica.Close()
	host, port, _ := net.SplitHostPort(primaryAddr)
	// A transfer through the disk would leave a file that later servers load.
	err := errors.Join(
		primary.ConfigSet(ctx, "repl-diskless-sync", "yes").Err(),
		primary.ConfigSet(ctx, "repl-diskless-sync-delay", "0").Err(),
		replica.ConfigSet(ctx, "repl-diskless-load", "swapdb").Err(),
	)
	if err == nil {
		err = replica.Do(ctx, "REPLICAOF", host, port).Err()
	}
	// The first write can be part of the transfer. The second write is streamed.
	for i := 0; i < 2 && err == nil; i++ {
		err = setAndWait(ctx, primary, "ready", nil)
	}
	if err != nil {
		return fmt.Errorf("attaching a Redis replica: %w", err)
	}
	return nil
}

// setAndWait sends SET and WAIT in one round trip. WAIT covers only the writes of its
// own connection.
func setAndWait(ctx context.Context, client *redis.Client, key string, value []byte) error {
	pipeline := client.Pipeline()
	pipeline.Set(ctx, key, value, 0)
	replicas := pipeline.Do(ctx, "WAIT", 1, waitMillis)
	_, err := pipeline.Exec(ctx)
	if err == nil && replicas.Val() != int64(1) {
		return errNotReplicated
	}
	return err
}
