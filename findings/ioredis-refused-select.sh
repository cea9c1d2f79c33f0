#!/usr/bin/env bash
# ioredis 6.2.0: if the server refuses the SELECT for the configured database, the
# client emits an error event, becomes ready anyway, and runs its commands in
# database 0. Needs npm and redis-server.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"

cat > main.mjs <<'JS'
import Redis from "ioredis";

const zero = new Redis({ path: "redis.sock" });
const one = new Redis({ path: "redis.sock", db: 1 });
one.on("error", (error) => console.log("error event:", error.message));
console.log("set in database 1:", await one.set("key", "value"));
console.log("status:", one.status);
console.log("get in database 0:", await zero.get("key"));
zero.disconnect();
one.disconnect();
JS

npm install --prefix . --ignore-scripts ioredis@6.2.0 > /dev/null
redis-server --port 0 --unixsocket redis.sock --databases 1 --save '' > /dev/null &
until [ -S redis.sock ]; do kill -0 $!; sleep 0.1; done
node main.mjs | tee got
diff - got <<'WANT'
error event: ERR DB index is out of range
set in database 1: OK
status: ready
get in database 0: value
WANT
