// Tests ioredis's databases, transactions and custom commands.
import assert from "node:assert/strict";
import test from "node:test";
import Redis from "ioredis";

function connect(t, server, db = 0) {
  const client = new Redis(`redis://${process.env.SERVERS.split(",")[server]}/${db}`);
  t.after(() => client.disconnect());
  return client;
}

test("databases are separate", async (t) => {
  const [zero, one, other] = [connect(t, 0), connect(t, 1, 1), connect(t, 2, 1)];
  await zero.set("key", "zero");
  await one.set("key", "one");
  assert.equal(await other.get("key"), "one");
  assert.deepEqual(await other.keys("*"), ["key"]);
  await other.flushdb();
  assert.equal(await one.get("key"), null);
  assert.equal(await zero.get("key"), "zero");
});

test("multi, discard and watch", async (t) => {
  const [client, other] = [connect(t, 0), connect(t, 1)];
  const replies = await client.multi().set("n", 0, "EX", 3600, "NX").incr("n").get("missing").exec();
  assert.deepEqual(replies, [[null, "OK"], [null, 1], [null, null]]);

  await client.multi({ pipeline: false });
  await client.set("n", "discarded");
  await client.discard();
  assert.equal(await other.get("n"), "1");

  await client.watch("n");
  await other.incr("n");
  assert.equal(await client.multi().set("n", "conflicting").exec(), null);
  assert.equal(await other.get("n"), "2");
});

test("defineCommand", async (t) => {
  const client = connect(t, 0);
  client.defineCommand("add", { numberOfKeys: 1, lua: "return redis.call('incrby', KEYS[1], ARGV[1])" });
  assert.deepEqual(await Promise.all([client.add("sum", 2), client.add("sum", 3)]), [2, 5]);
  await client.script("FLUSH");
  assert.equal(await client.add("sum", 4), 9);
});
