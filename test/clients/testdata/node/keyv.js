// Tests Keyv with the storage adapter that the first argument names.
import assert from "node:assert/strict";
import test from "node:test";
import Keyv from "keyv";

const { default: Store } = await import(process.argv[2]);

function connect(t) {
  return process.env.SERVERS.split(",").map((server) => {
    const keyv = new Keyv(new Store(`redis://${server}`));
    t.after(() => keyv.disconnect());
    return keyv;
  });
}

test("single keys", async (t) => {
  const [keyv, other] = connect(t);
  await keyv.set("user", { id: 1 }, 3_600_000);
  assert.deepEqual(await other.get("user"), { id: 1 });
  assert.equal(await other.delete("user"), true);
  assert.equal(await keyv.has("user"), false);
});

test("batches and clear", async (t) => {
  const [keyv, other] = connect(t);
  await keyv.setMany([{ key: "a", value: 1 }, { key: "b", value: 2, ttl: 3_600_000 }, { key: "c", value: 3 }]);
  assert.deepEqual(await other.getMany(["a", "b", "missing"]), [1, 2, undefined]);
  await other.deleteMany(["a", "b"]);
  assert.deepEqual(await keyv.hasMany(["a", "b", "c"]), [false, false, true]);
  await other.clear();
  assert.equal(await keyv.get("c"), undefined);
});

// Keyv reports success even if the server refuses a value.
test("a large value never leaves the old one in place", async (t) => {
  const [keyv, other] = connect(t);
  const large = "x".repeat(2 << 20);
  await keyv.set("large", "old");
  await keyv.set("large", large);
  assert.ok([large, undefined].includes(await other.get("large")));
});
