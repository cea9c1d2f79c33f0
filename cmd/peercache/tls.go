package main

import (
	"crypto/tls"
	"crypto/x509"
	"flag"
	"os"
)

// tlsFlags holds the flags that configure TLS for peer connections.
type tlsFlags struct {
	ca, cert, key, serverName string
	mutual                    bool // only for the serve command
}

func (o *tlsFlags) define(f *flag.FlagSet) {
	f.StringVar(&o.ca, "tls-ca", "",
		"PEM file of the authorities that sign peer certificates (default the system's); any -tls flag enables TLS")
	f.StringVar(&o.cert, "tls-cert", "", "PEM file of the certificate to present to peers")
	f.StringVar(&o.key, "tls-key", "", "PEM file of the private key for -tls-cert")
	f.StringVar(&o.serverName, "tls-server-name", "", "name in the members' certificates (default the dialed host)")
}

// config returns the TLS configuration, or nil if no flag is set.
func (o *tlsFlags) config() (*tls.Config, error) {
	switch {
	case *o == tlsFlags{}:
		return nil, nil
	case (o.cert == "") != (o.key == ""):
		return nil, usage("-tls-cert and -tls-key must be set together")
	case o.mutual && o.ca == "":
		// The system's authorities would admit anyone with a public certificate.
		return nil, usage("-tls-mutual requires -tls-ca")
	}
	cfg := &tls.Config{ServerName: o.serverName}
	if o.cert != "" {
		pair, err := tls.LoadX509KeyPair(o.cert, o.key)
		if err != nil {
			return nil, usage("-tls-cert, -tls-key: %v", err)
		}
		cfg.Certificates = []tls.Certificate{pair}
	}
	if o.ca != "" {
		text, err := os.ReadFile(o.ca)
		if err != nil {
			return nil, usage("-tls-ca: %v", err)
		}
		cfg.RootCAs = x509.NewCertPool()
		if !cfg.RootCAs.AppendCertsFromPEM(text) {
			return nil, usage("-tls-ca: %s contains no PEM certificate", o.ca)
		}
	}
	if o.mutual {
		cfg.ClientAuth = tls.RequireAndVerifyClientCert
		cfg.ClientCAs = cfg.RootCAs
	}
	return cfg, nil
}
