// Tests ioredis against a store. Usage: node ioredis.js URL
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { test } = require("node:test");
const { Redis } = require("ioredis");

/**
 * Connects to an empty database. ioredis emits `ready` after its ready check, which reads INFO.
 * @param {import("node:test").TestContext} t
 * @param {import("ioredis").RedisOptions} options
 * @returns {Promise<Redis>}
 */
async function connect(t, options = {}) {
  const redis = new Redis(process.argv[2], { enableReadyCheck: true, retryStrategy: null, ...options });
  t.after(() => redis.disconnect());
  await once(redis, "ready");
  await redis.flushdb();
  return redis;
}

test("ready check and quit", async (t) => {
  const redis = await connect(t, { connectionName: "tests" });
  assert.equal(await redis.client("GETNAME"), "tests");
  assert.equal(await redis.quit(), "OK");
});

test("binary values", async (t) => {
  const redis = await connect(t);
  const bytes = Buffer.from([0, 13, 10, 255]);
  await redis.set(bytes, bytes);
  assert.deepEqual(await redis.mgetBuffer(bytes, "missing"), [bytes, null]);
});

for (const kind of ["pipeline", "multi"]) {
  test(kind, async (t) => {
    const redis = await connect(t);
    const replies = await redis[kind]().set("s", "text").incr("n").incr("s").incr("n").get("n").exec();
    assert.deepEqual(
      replies.map(([error, reply]) => error?.message ?? reply),
      ["OK", 1, "ERR value is not an integer or out of range", 2, "2"],
    );
  });
}

test("automatic pipelining keeps the order", async (t) => {
  const redis = await connect(t, { enableAutoPipelining: true });
  const counts = Array.from({ length: 200 }, (_, n) => n + 1);
  assert.deepEqual(await Promise.all(counts.map(() => redis.incr("n"))), counts);
});

test("watch aborts multi after a write", async (t) => {
  const [redis, other] = [await connect(t), await connect(t)];
  await redis.watch("key");
  await other.set("key", "theirs");
  assert.equal(await redis.multi().set("key", "ours").exec(), null);
  assert.equal(await redis.get("key"), "theirs");
});

test("defineCommand", async (t) => {
  const redis = await connect(t);
  redis.defineCommand("add", { numberOfKeys: 1, lua: "return {KEYS[1], redis.call('incrby', KEYS[1], ARGV[1])}" });
  assert.deepEqual(await redis.add("n", 2), ["n", 2]);
  assert.deepEqual(await redis.add("n", 2), ["n", 4]);
  assert.deepEqual(await redis.multi().add("n", 2).exec(), [[null, ["n", 6]]]);
  // ioredis sends the script again after NOSCRIPT.
  await redis.script("FLUSH");
  assert.deepEqual(await redis.add("n", 2), ["n", 8]);
});

for (const db of [0, 1]) {
  test(`scanStream in database ${db}`, async (t) => {
    const redis = await connect(t, { db });
    const keys = Array.from({ length: 250 }, (_, n) => `key:${n}`);
    await redis.mset("other", 0, ...keys.flatMap((key) => [key, 1]));
    const pages = await redis.scanStream({ match: "key:*", count: 20 }).toArray();
    assert.ok(pages.length > 1);
    assert.deepEqual(pages.flat().sort(), keys.sort());
  });
}

test("an eventual database rejects INCR", async (t) => {
  const cart = await connect(t, { db: 1 });
  await assert.rejects(cart.incr("n"), { message: /^WRONGMODE/ });
});
