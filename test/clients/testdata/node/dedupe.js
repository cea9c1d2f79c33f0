// Tests async-cache-dedupe with Redis storage. Invalidation by references needs sets.
import assert from "node:assert/strict";
import test from "node:test";
import { createCache } from "async-cache-dedupe";
import Redis from "ioredis";

test("results are shared until they are cleared", async (t) => {
  let loads = 0;
  const [cache, other] = process.env.SERVERS.split(",").map((server) => {
    const client = new Redis(`redis://${server}`);
    t.after(() => client.disconnect());
    return createCache({ ttl: 3600, storage: { type: "redis", options: { client } } })
      .define("user", async () => ++loads);
  });
  assert.equal(await cache.user("a"), 1);
  assert.equal(await other.user("a"), 1);
  await other.clear("user", "a");
  assert.equal(await cache.user("a"), 2);
  await other.clear("user");
  assert.equal(await cache.user("a"), 3);
});
