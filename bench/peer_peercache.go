package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"math/big"
	"net"
	"os"
	"time"

	"github.com/peercache/peercache"
)

// security selects how peercache secures its connections.
type security uint8

const (
	plaintext security = iota // no encryption, like the competitors
	withSecret
	withTLS // TLS in addition to Config.Secret
)

// peercacheBackends returns one peercache backend for each security mode.
func peercacheBackends() []Backend {
	return []Backend{
		{Name: "peercache", Serve: servePeercache(plaintext), Dial: dialPeercache(plaintext)},
		{Name: "peercache, Secret", Serve: servePeercache(withSecret), Dial: dialPeercache(withSecret)},
		{Name: "peercache, TLS", Serve: servePeercache(withTLS), Dial: dialPeercache(withTLS)},
	}
}

// apply returns c with the Secret and TLS fields set for this security mode.
func (g security) apply(c peercache.Config) (peercache.Config, error) {
	var err error
	if g >= withSecret {
		c.Secret = peerSecret
	}
	if g == withTLS {
		c.TLS, err = peerTLS()
	}
	return c, err
}

func servePeercache(g security) func(Data, func(string, int)) error {
	return func(d Data, ready func(string, int)) error {
		return servePeercacheWith(d, g, func(context.Context, *peercache.Cache[[]byte]) error { return nil }, ready)
	}
}

// servePeercacheWith runs a peercache node that serves the values in d. Before
// it signals readiness, it calls the fill function, which may store additional
// entries.
func servePeercacheWith(
	d Data,
	g security,
	fill func(context.Context, *peercache.Cache[[]byte]) error,
	ready func(string, int),
) error {
	config, err := g.apply(peercache.Config{Listen: "127.0.0.1:0"})
	if err != nil {
		return err
	}
	ctx := context.Background()
	node, err := peercache.Start(ctx, config)
	if err != nil {
		return err
	}
	defer node.Close()
	cache, err := peercache.New(node, "bench", peercache.Options[[]byte]{})
	if err != nil {
		return err
	}
	value := d.value()
	for _, key := range d.Keys {
		if err := cache.Set(ctx, key, value); err != nil {
			return err
		}
	}
	if err := fill(ctx, cache); err != nil {
		return err
	}
	ready(node.Addr(), os.Getpid())
	waitForEOF()
	return nil
}

type peercacheGetter struct {
	node  *peercache.Node
	cache *peercache.Cache[[]byte]
}

func dialPeercache(g security) func(Data, string) (Getter, error) {
	return func(_ Data, addr string) (Getter, error) {
		config, err := g.apply(peercache.Config{Client: true, Join: []string{addr}})
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		node, err := peercache.Start(ctx, config)
		if err != nil {
			return nil, err
		}
		if err := node.WaitReady(ctx); err != nil {
			node.Close()
			return nil, err
		}
		cache, err := peercache.New(node, "bench", peercache.Options[[]byte]{})
		if err != nil {
			node.Close()
			return nil, err
		}
		return &peercacheGetter{node, cache}, nil
	}
}

func (g *peercacheGetter) Get(ctx context.Context, key string) (int, error) {
	v, err := g.cache.Get(ctx, key)
	return len(v), err
}

// Set implements [Setter].
func (g *peercacheGetter) Set(ctx context.Context, key string) error {
	return g.cache.Set(ctx, key, []byte(key+" was set"))
}

func (g *peercacheGetter) Close() { g.node.Close() }

// peerTLS returns a TLS configuration for both client and server. Each process
// generates a self-signed certificate and skips verification, because the
// benchmark measures only the cost of encryption.
func peerTLS() (*tls.Config, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		NotBefore:    time.Now().Add(-time.Hour),
		NotAfter:     time.Now().Add(24 * time.Hour),
		IPAddresses:  []net.IP{net.IPv4(127, 0, 0, 1)},
	}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	if err != nil {
		return nil, err
	}
	return &tls.Config{
		Certificates:       []tls.Certificate{{Certificate: [][]byte{cert}, PrivateKey: key}},
		InsecureSkipVerify: true,
	}, nil
}
