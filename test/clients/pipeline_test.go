package clients

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"
)

// randomPipeline returns runs of commands of one kind, on few keys.
func randomPipeline(random *rand.Rand) (commands [][]any) {
	kinds := [][][]any{
		{
			{"INCR"}, {"DECR"}, {"INCRBY", 7}, {"DECRBY", 3}, {"INCRBY", "x"}, {"INCRBY", int64(1) << 62},
			{"EXPIRE", 1000}, {"EXPIRE", 0}, {"EXPIRE", 500, "NX"}, {"PEXPIRE", 9_000_000, "XX"},
			{"EXPIRE", 1000, "??"}, {"EXPIREAT", 1}, {"PEXPIREAT", int64(4e12)}, {"PERSIST"},
		},
		{{"DEL"}, {"UNLINK"}, {"DEL"}, {"DEL", "key0"}},
		{{"SET", 5}, {"SET", "text"}, {"SET", 1, "NX"}, {"SETEX", 1000, 9}},
		{{"GET"}, {"GET"}, {"EXISTS"}, {"APPEND", 1}, {"INCR", "too", "many"}},
	}
	keys := 1 + random.IntN(20)
	for range 1 + random.IntN(6) {
		kind := kinds[random.IntN(len(kinds))]
		for range 1 + random.IntN(1<<random.IntN(8)) {
			command := kind[random.IntN(len(kind))]
			key := fmt.Sprint("key", random.IntN(keys))
			commands = append(commands, append([]any{command[0], key}, command[1:]...))
		}
	}
	return commands
}

func TestRandomPipelinesGiveTheRepliesOfRedis(t *testing.T) {
	addrs := []string{startReference(t, "redis-server")[0], start(t, "")[0]}
	var clients []*redis.Client
	for _, addr := range addrs {
		client := redis.NewClient(&redis.Options{Addr: addr})
		defer client.Close()
		clients = append(clients, client)
	}
	random := rand.New(rand.NewPCG(1, 2))
	for range 200 {
		commands := randomPipeline(random)
		replies := make([][]string, len(clients))
		for i, client := range clients {
			pipeline := client.Pipeline()
			for _, command := range commands {
				pipeline.Do(t.Context(), command...)
			}
			results, _ := pipeline.Exec(t.Context()) // Each result has its own error.
			for _, result := range results {
				replies[i] = append(replies[i], result.String())
			}
		}
		require.Equal(t, replies[0], replies[1])
	}
}
