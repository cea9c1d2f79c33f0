package clients

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/stretchr/testify/require"
)

func TestGoRedis(t *testing.T) {
	for _, protocol := range []int{2, 3} {
		t.Run(fmt.Sprint("RESP", protocol), func(t *testing.T) {
			ctx := t.Context()
			addrs := start(t, "open sesame")
			wrong := redis.NewClient(
				&redis.Options{Addr: addrs[0], Protocol: protocol, Password: "wrong", MaxRetries: -1},
			)
			defer wrong.Close()
			require.Error(t, wrong.Ping(ctx).Err())
			c := redis.NewClient(
				&redis.Options{Addr: addrs[0], Protocol: protocol, Password: "open sesame", ClientName: "test"},
			)
			defer c.Close()
			other := redis.NewClient(&redis.Options{Addr: addrs[1], Protocol: protocol, Password: "open sesame"})
			defer other.Close()
			require.Equal(t, "PONG", c.Ping(ctx).Val())
			goRedisStrings(ctx, t, c, other)

			pipe := c.Pipeline()
			for i := range 1000 {
				pipe.Set(ctx, fmt.Sprint("key-", i), i, 0)
			}
			_, err := pipe.Exec(ctx)
			require.NoError(t, err)
			replies, err := other.Pipelined(ctx, func(p redis.Pipeliner) error {
				for i := range 1000 {
					p.Get(ctx, fmt.Sprint("key-", i))
				}
				return nil
			})
			require.NoError(t, err)
			for i, reply := range replies {
				require.Equal(t, fmt.Sprint(i), reply.(*redis.StringCmd).Val())
			}
			found := 0
			keys := other.Scan(ctx, 0, "key-*", 50).Iterator()
			for range keys.Vals(ctx) {
				found++
			}
			require.NoError(t, keys.Err())
			require.Equal(t, 1000, found)
			require.Len(t, c.Keys(ctx, "key-99*").Val(), 11)
			require.NoError(t, c.FlushDB(ctx).Err())
			require.Zero(t, other.DBSize(ctx).Val())
			require.NotEmpty(t, c.Info(ctx, "server").Val())
			require.Error(t, c.LPush(ctx, "list", 1).Err())
		})
	}
}

func goRedisStrings(ctx context.Context, t *testing.T, c, other *redis.Client) {
	require.NoError(t, c.Set(ctx, "a", "1", time.Minute).Err())
	require.Equal(t, "1", other.Get(ctx, "a").Val())
	require.InDelta(t, time.Minute, other.TTL(ctx, "a").Val(), float64(2*time.Second))
	require.ErrorIs(t, c.Get(ctx, "none").Err(), redis.Nil)
	require.False(t, c.SetNX(ctx, "a", "2", 0).Val())
	require.True(t, c.SetXX(ctx, "a", "2", redis.KeepTTL).Val())
	require.Positive(t, c.PTTL(ctx, "a").Val())
	require.Equal(t, "2", c.GetSet(ctx, "a", "3").Val()) //nolint:staticcheck // the server must support GETSET
	require.Equal(t, "3", c.GetEx(ctx, "a", time.Hour).Val())
	require.EqualValues(t, 4, c.Incr(ctx, "a").Val())
	require.EqualValues(t, 14, other.IncrBy(ctx, "a", 10).Val())
	require.InDelta(t, 14.5, c.IncrByFloat(ctx, "a", 0.5).Val(), 1e-9)
	require.EqualValues(t, 5, c.Append(ctx, "a", "x").Val())
	require.Equal(t, "14", c.GetRange(ctx, "a", 0, 1).Val())
	require.NoError(t, c.MSet(ctx, "x", 1, "y", 2).Err())
	require.Equal(t, []any{"1", "2", nil}, other.MGet(ctx, "x", "y", "none").Val())
	require.EqualValues(t, 2, c.Exists(ctx, "x", "y", "none").Val())
	require.True(t, c.Expire(ctx, "x", time.Minute).Val())
	require.True(t, c.Persist(ctx, "x").Val())
	require.EqualValues(t, -1, c.TTL(ctx, "x").Val())
	require.Equal(t, "string", c.Type(ctx, "x").Val())
	require.Equal(t, "1", c.GetDel(ctx, "x").Val())
	require.EqualValues(t, 1, other.Del(ctx, "x", "y").Val())
	require.NoError(t, c.Del(ctx, "a").Err())
}

func TestRueidis(t *testing.T) {
	ctx := t.Context()
	addrs := start(t, "open sesame")
	c, err := rueidis.NewClient(
		rueidis.ClientOption{
			InitAddress:       addrs[:1],
			Password:          "open sesame",
			DisableCache:      true,
			ForceSingleClient: true,
		},
	)
	require.NoError(t, err)
	defer c.Close()
	require.NoError(t, c.Do(ctx, c.B().Set().Key("a").Value("1").Ex(time.Minute).Build()).Error())
	n, err := c.Do(ctx, c.B().Incr().Key("a").Build()).AsInt64()
	require.NoError(t, err)
	require.EqualValues(t, 2, n)
	_, err = c.Do(ctx, c.B().Get().Key("none").Build()).ToString()
	require.True(t, rueidis.IsRedisNil(err))
	var sets rueidis.Commands
	for i := range 1000 {
		sets = append(sets, c.B().Set().Key(fmt.Sprint("key-", i)).Value(fmt.Sprint(i)).Build())
	}
	for _, reply := range c.DoMulti(ctx, sets...) {
		require.NoError(t, reply.Error())
	}
	var cursor uint64
	found := 0
	for {
		page, err := c.Do(ctx, c.B().Scan().Cursor(cursor).Match("key-*").Count(100).Build()).AsScanEntry()
		require.NoError(t, err)
		found += len(page.Elements)
		cursor = page.Cursor
		if cursor == 0 {
			break
		}
	}
	require.Equal(t, 1000, found)
}
