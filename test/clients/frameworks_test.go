package clients

import (
	"context"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/long"
)

// A suite tests one library against three addresses of an empty cache.
type suite func(t *testing.T, addrs []string)

// TestFrameworks runs cache back ends, session stores, locks and rate limiters
// against three peercache processes. Each suite also runs against Redis or
// memcached, which shows that its expectations are right.
func TestFrameworks(t *testing.T) {
	long.Process(t)
	_, addrs := startMembers(t, buildPeercache(t))
	for _, test := range []struct {
		name, reference string
		run             suite
	}{
		{"django+redis-py", redisServer, python("django_cache.py", "redis")},
		{"django+pymemcache", memcached, python("django_cache.py", "pymemcache")},
		{"django+pylibmc", memcached, python("django_cache.py", "pylibmc")},
		{"django-redis", redisServer, python("django_cache.py", "django_redis")},
		{"redis-py", redisServer, python("redis_py.py")},
		{"laravel", redisServer, script("php", "php/laravel.php")},
		{"symfony", redisServer, script("php", "php/symfony.php")},
		{"rails+redis", redisServer, script("ruby", "ruby/rails.rb")},
		{"ioredis", redisServer, node("ioredis.js")},
		{"keyv+redis", redisServer, node("keyv.js", "@keyv/redis")},
		{"keyv+valkey", redisServer, node("keyv.js", "@keyv/valkey")},
		{"async-cache-dedupe", redisServer, node("dedupe.js")},
		{"express", redisServer, node("express.js")},
		{"go-redis", redisServer, goRedisTransactions},
		{"redsync", redisServer, redsyncMutex},
		{"redislock", redisServer, redislockLock},
		{"redis_rate", redisServer, redisRateLimiter},
	} {
		t.Run(test.name, func(t *testing.T) {
			t.Run(test.reference, func(t *testing.T) {
				t.Parallel()
				test.run(t, startReference(t, test.reference))
			})
			t.Run("peercache", func(t *testing.T) {
				t.Parallel()
				require.NoError(t, connect(t, addrs)[0].FlushAll(t.Context()).Err())
				test.run(t, addrs)
			})
		})
	}
}

// exitSkip is the exit status of a script whose libraries are not installed.
const exitSkip = 77

// script returns a suite that runs a program in testdata, with the addresses in
// the environment variable SERVERS, separated by commas.
func script(interpreter string, args ...string) suite {
	return func(t *testing.T, addrs []string) {
		external.Require(t, interpreter)
		ctx, cancel := context.WithTimeout(t.Context(), hangTimeout)
		defer cancel()
		cmd := exec.CommandContext(ctx, interpreter, args...)
		cmd.Dir = "testdata"
		cmd.Env = append(os.Environ(), "SERVERS="+strings.Join(addrs, ","))
		output, err := cmd.CombinedOutput()
		t.Log(strings.TrimSpace(string(output)))
		if cmd.ProcessState.ExitCode() == exitSkip {
			external.Missing(t, "a library is not installed; see testdata/debian-packages.txt")
		}
		require.NoError(t, err)
	}
}

// python runs a script with $PYTHON. The default is the system's interpreter,
// because one that is earlier on the PATH may not see the system's packages.
func python(file string, args ...string) suite {
	interpreter := os.Getenv("PYTHON")
	if interpreter == "" {
		interpreter = "/usr/bin/python3"
	}
	return script(interpreter, append([]string{"python/" + file}, args...)...)
}

func node(file string, args ...string) suite {
	return func(t *testing.T, addrs []string) {
		if _, err := os.Stat("testdata/node/node_modules"); err != nil {
			external.Missing(t, "the npm packages are not installed; run npm ci in testdata/node")
		}
		script("node", append([]string{"--test-reporter=spec", "node/" + file}, args...)...)(t, addrs)
	}
}
