package recipes

import (
	"context"
	"time"

	"github.com/alexedwards/scs/v2"

	"github.com/peercache/peercache"
)

// ShareSessions makes a manager from scs.New keep its sessions in the cluster.
func ShareSessions(node *peercache.Node, sessions *scs.SessionManager) error {
	cache, err := peercache.New(node, "sessions", peercache.Options[[]byte]{
		IdleTTL:  time.Hour, // ends unused sessions before sessions.Lifetime does
		MinBytes: 32 << 20,  // keeps other caches from evicting sessions
	})
	if err != nil {
		return err
	}
	sessions.Store = sessionStore{cache}
	sessions.HashTokenInStore = true // A list of the keys reveals no tokens.
	sessions.Cookie.Secure = true    // Browsers send the cookie only over HTTPS.
	return nil
}

type sessionStore struct{ cache *peercache.Cache[[]byte] }

func (s sessionStore) Find(token string) ([]byte, bool, error) {
	return s.cache.Lookup(context.Background(), token)
}

func (s sessionStore) Commit(token string, data []byte, expiry time.Time) error {
	return s.cache.Set(context.Background(), token, data, peercache.WithExpiry(expiry))
}

func (s sessionStore) Delete(token string) error {
	return s.cache.Delete(context.Background(), token)
}
