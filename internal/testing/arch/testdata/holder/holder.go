// Package holder stands for a package of an application that can reach a cache.
package holder

import (
	"context"

	"github.com/peercache/peercache"
)

type User struct{ Name string }

type Service struct {
	Node  *peercache.Node
	Users *peercache.Cache[User]
}

// Describe calls methods that the compiler may inline.
func (s *Service) Describe(ctx context.Context) (string, error) {
	user, err := s.Users.Get(ctx, s.Node.Addr())
	return user.Name, err
}
