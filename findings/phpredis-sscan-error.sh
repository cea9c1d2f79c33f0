#!/usr/bin/env bash
# phpredis 5.3.7: if the server answers SSCAN with an error, the client reads only
# the first byte of the reply and records no error. The next command on the
# connection then fails with a protocol error. Needs Debian 12 with php-cli and
# redis-server.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"

cat > main.php <<'PHP'
<?php
$redis = new Redis();
$redis->connect(__DIR__ . '/redis.sock');
$redis->set('key', 'a string');
$cursor = null;
echo 'sscan: ', json_encode($redis->sScan('key', $cursor)), "\n";
echo 'last error: ', json_encode($redis->getLastError()), "\n";
try {
    echo 'get: ', $redis->get('key'), "\n";
} catch (RedisException $e) {
    echo trim($e->getMessage()), "\n";
}
PHP

apt-get download -qq 'php8.2-redis=5.3.7+*' 'php8.2-igbinary=3.2.13-*' liblzf1 2> /dev/null
for package in ./*.deb; do dpkg -x "$package" .; done
redis-server --port 0 --unixsocket redis.sock --save '' > /dev/null &
until [ -S redis.sock ]; do kill -0 $!; sleep 0.1; done
LD_LIBRARY_PATH=$(echo usr/lib/*-linux-*) \
  php -n -d extension_dir=usr/lib/php/20220829 -d extension=igbinary -d extension=redis main.php | tee got
diff - got <<'WANT'
sscan: false
last error: null
get: protocol error, got 'W' as reply type byte
WANT
