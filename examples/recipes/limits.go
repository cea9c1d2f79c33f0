package recipes

import (
	"math"
	"net/http"
	"net/netip"
	"strconv"

	"github.com/peercache/peercache/ratelimit"
)

// Limit rejects the requests of a client that has exceeded the limit.
func Limit(limiter *ratelimit.Limiter, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		result, err := limiter.Allow(r.Context(), clientKey(r))
		switch {
		case err != nil:
			http.Error(w, "please try again", http.StatusServiceUnavailable)
		case !result.Allowed:
			seconds := int(math.Ceil(result.RetryAfter.Seconds()))
			w.Header().Set("Retry-After", strconv.Itoa(seconds))
			http.Error(w, "too many requests", http.StatusTooManyRequests)
		default:
			next.ServeHTTP(w, r)
		}
	})
}

// clientKey identifies a client by its IPv4 address or its IPv6 network,
// because an IPv6 client can use every address of a /64.
func clientKey(r *http.Request) string {
	client, err := netip.ParseAddrPort(r.RemoteAddr)
	if err != nil {
		return r.RemoteAddr
	}
	addr := client.Addr().Unmap()
	if addr.Is6() {
		return netip.PrefixFrom(addr, 64).Masked().String()
	}
	return addr.String()
}
