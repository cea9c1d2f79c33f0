// Package creator stands for the package of an application that creates a cache.
package creator

import (
	"context"

	"github.com/peercache/peercache"
)

type User struct{ Name string }

func Open(ctx context.Context) (*peercache.Cache[User], error) {
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		return nil, err
	}
	return peercache.New(node, "users", peercache.Options[User]{})
}
