// A counter, a lock and a shopping cart with ioredis. Usage: node shop.js redis://HOST:PORT
"use strict";

const { randomUUID } = require("node:crypto");
const { Redis } = require("ioredis");

// Deletes a lock only for its owner: it may have expired and been acquired by another client.
const RELEASE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

/**
 * @param {Redis} redis
 * @param {string} name
 * @returns {Promise<string | null>} the owner's token, or null if the lock is held
 */
async function acquire(redis, name) {
  const token = randomUUID();
  return (await redis.set(name, token, "EX", 30, "NX")) ? token : null;
}

/**
 * @param {string} url
 * @returns {Promise<void>}
 */
async function main(url) {
  // A client that resends INCR after a lost connection may count twice.
  const strong = new Redis(url, { db: 0, maxRetriesPerRequest: 0 });
  const cart = new Redis(url, { db: 1, maxRetriesPerRequest: 0 });
  try {
    // Database 0 is strong: a quorum has each acknowledged write, so counters and locks survive a failover.
    console.log(`order number: ${await strong.incr("orders")}`);

    const token = await acquire(strong, "lock:checkout");
    if (!token) throw new Error("another checkout is in progress");
    const rival = await acquire(strong, "lock:checkout");
    console.log(`second lock attempt: ${rival ? "acquired" : "rejected"}`);
    await strong.eval(RELEASE, 1, "lock:checkout", token);

    // Database 1 is eventual: every store accepts writes, even during a partition. The last write to a key wins, so
    // each item has its own key.
    await cart.mset({ "alice:apples": 3, "alice:pears": 2 });
    /** @type {string[]} */
    const keys = (await cart.scanStream({ match: "alice:*" }).toArray()).flat();
    for (const key of keys.sort()) console.log(`cart: ${key} = ${await cart.get(key)}`);
  } finally {
    strong.disconnect();
    cart.disconnect();
  }
}

if (process.argv.length !== 3) {
  console.error("usage: node shop.js redis://HOST:PORT");
  process.exit(1);
}
main(process.argv[2]);
