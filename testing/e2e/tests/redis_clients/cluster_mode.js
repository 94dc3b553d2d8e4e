// Tests the commands that ioredis and node-redis route specially in a Cluster. Usage: node cluster_mode.js PORT
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { test } = require("node:test");
const { Cluster } = require("ioredis");
const { createCluster } = require("redis");
const { TIMEOUT_MS } = require("./support.js");

const seed = { host: "127.0.0.1", port: Number(process.argv[2]) };
const KEYS = Array.from({ length: 50 }, (_, number) => `key:${number}`).sort();
const SCRIPT = "return redis.call('INCRBY', KEYS[1], ARGV[1])";

/** Asks every primary, as an application does. */
async function assertKeysCountOnce(primaries, scan, dbSize) {
  const [scanned, listed] = [[], []];
  let size = 0;
  for (const primary of primaries) {
    for await (const page of scan(primary)) scanned.push(...page);
    listed.push(...(await primary.keys("*")));
    size += await dbSize(primary);
  }
  assert.deepEqual([scanned.sort(), listed.sort(), size], [KEYS, KEYS, KEYS.length]);
}

test("ioredis", async (context) => {
  const redis = new Cluster([seed], { slotsRefreshTimeout: TIMEOUT_MS, enableAutoPipelining: true });
  context.after(() => redis.disconnect());
  await once(redis, "ready");
  await Promise.all(redis.nodes("master").map((node) => node.flushdb()));

  assert.deepEqual(await Promise.all(KEYS.map((key) => redis.set(key, key))), KEYS.map(() => "OK"));
  await assertKeysCountOnce(redis.nodes("master"), (node) => node.scanStream({ count: 7 }), (node) => node.dbsize());

  redis.defineCommand("add", { numberOfKeys: 1, lua: `${SCRIPT} -- ioredis` });
  assert.deepEqual([await redis.add("counter", 5), await redis.add("counter", 5)], [5, 10]);

  await redis.xgroup("CREATE", "stream", "group", "0", "MKSTREAM");
  await redis.xadd("stream", "*", "field", "value");
  await redis.xreadgroup("GROUP", "group", "consumer", "STREAMS", "stream", ">");
  const [group] = await redis.xinfo("GROUPS", "stream");
  assert.equal(group[group.indexOf("pending") + 1], 1);
});

test("node-redis", async (context) => {
  const redis = await createCluster({ rootNodes: [{ socket: seed }] }).connect();
  context.after(() => redis.destroy());
  const primaries = await Promise.all(redis.masters.map((node) => redis.nodeClient(node)));
  await Promise.all(primaries.map((node) => node.flushDb()));

  // It pipelines the commands of one tick.
  assert.deepEqual(await Promise.all(KEYS.map((key) => redis.set(key, key))), KEYS.map(() => "OK"));
  await assertKeysCountOnce(primaries, (node) => node.scanIterator({ COUNT: 7 }), (node) => node.dbSize());
  assert.deepEqual([(await redis.keys("*")).sort(), await redis.dbSize()], [KEYS, KEYS.length]);
  assert.deepEqual(await redis.multi().incr("{a}1").incrBy("{a}2", 2).exec(), [1, 2]);

  const sha = await redis.scriptLoad(`${SCRIPT} -- node-redis`);
  assert.equal(await redis.evalSha(sha, { keys: ["counter"], arguments: ["5"] }), 5);

  await redis.xGroupCreate("stream", "group", "0", { MKSTREAM: true });
  await redis.xAdd("stream", "*", { field: "value" });
  await redis.xReadGroup("group", "consumer", { key: "stream", id: ">" });
  assert.deepEqual((await redis.xInfoGroups("stream")).map((group) => group.pending), [1]);
});
