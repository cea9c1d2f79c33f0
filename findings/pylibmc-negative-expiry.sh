#!/usr/bin/env bash
# pylibmc 1.6.3 with libmemcached 1.1.4: an expiry of -1, which means "expire at
# once", is sent as 4294967295, which by the protocol is a time in the year 2106.
# The item expires only because memcached 1.6 truncates the number to 32 signed
# bits. Needs Debian 12 with python3 and memcached.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"

cat > main.py <<'PY'
import os
import pylibmc

client = pylibmc.Client([os.path.abspath("memcached.sock")])
print("set:", client.set("key", b"x", time=-1))
print("get:", client.get("key"))
PY

apt-get download -qq 'python3-pylibmc=1.6.3-*' 'libmemcached11=1.1.4-*' 'libhashkit2=1.1.4-*' 2> /dev/null
for package in ./*.deb; do dpkg -x "$package" .; done
memcached -s "$dir/memcached.sock" -u "$(id -un)" -vv 2> log &
until [ -S memcached.sock ]; do kill -0 $!; sleep 0.1; done
{
  LD_LIBRARY_PATH=$(echo usr/lib/*-linux-*) PYTHONPATH=usr/lib/python3/dist-packages /usr/bin/python3 main.py
  echo "sent: $(grep -o 'set key.*' log)"
} | tee got
diff - got <<'WANT'
set: True
get: None
sent: set key 0 4294967295 1
WANT
