// Tests the client-side cache of node-redis. Usage: node client_cache.js URL URL_OF_ANOTHER_STORE
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { BasicClientSideCache, createClient } = require("redis");
const { eventually } = require("./support.js");

test("cached values follow own writes, remote writes and expiry", async (t) => {
  const clientSideCache = new BasicClientSideCache();
  const near = await createClient({ url: process.argv[2], RESP: 3, clientSideCache }).connect();
  const far = await createClient({ url: process.argv[3] }).connect();
  t.after(() => [near, far].forEach((client) => client.destroy()));

  for (const value of ["1", "2", "3"]) {
    await near.set("k", value);
    assert.equal(await near.get("k"), value);
  }
  await eventually("a read is a hit", async () => (await near.get("k")) && clientSideCache.stats().hitCount > 0);
  await far.set("k", "4");
  await eventually("the remote write shows", async () => (await near.get("k")) === "4");
  await far.pExpire("k", 300);
  await eventually("the key has expired", async () => (await near.get("k")) === null);
});
