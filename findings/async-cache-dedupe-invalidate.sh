#!/usr/bin/env bash
# async-cache-dedupe 3.4.0: if Redis refuses the commands of invalidateAll, the call
# succeeds, onError is not called, and the cache keeps serving the old value. Errors
# in a pipeline do not reach the storage's logger either. Here the server has become
# a read-only replica, as after a failover, or lacks the commands for sets. Needs npm
# and redis-server.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"

cat > main.mjs <<'JS'
import { createCache } from "async-cache-dedupe";
import Redis from "ioredis";

const client = new Redis({ path: "redis.sock" });

async function run(name, refuse) {
  let row = "old", reported = 0, logged = 0;
  const log = { debug() {}, warn() {}, error: () => logged++ };
  const cache = createCache({
    ttl: 3600,
    onError: () => reported++,
    storage: { type: "redis", options: { client, log, invalidation: true } },
  }).define(name, { references: () => [name] }, async () => row);
  await cache[name]("key");
  await refuse();
  row = "new";
  await cache.invalidateAll(name);
  console.log(`${name}: value ${await cache[name]("key")}, onError ${reported}, logged ${logged}`);
}

await run("healthy", () => {});
await run("readOnly", () => client.replicaof("127.0.0.1", 1));
await client.replicaof("no", "one");
await run("noSets", () => client.acl("setuser", "default", "-@set"));
client.disconnect();
JS

npm install --prefix . --ignore-scripts async-cache-dedupe@3.4.0 ioredis@6.2.0 > /dev/null
redis-server --port 0 --unixsocket redis.sock --save '' > /dev/null &
until [ -S redis.sock ]; do kill -0 $!; sleep 0.1; done
node main.mjs | tee got
diff - got <<'WANT'
healthy: value new, onError 0, logged 0
readOnly: value old, onError 0, logged 0
noSets: value old, onError 0, logged 1
WANT
