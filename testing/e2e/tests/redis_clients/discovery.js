// A workload of discovery.rs: ioredis, node-redis and BullMQ. Usage: node discovery.js SENTINEL_PORTS CLUSTER_PORTS
//
// Each client is created once and writes distinct numbers. At the end it must read back every acknowledged one.
"use strict";

const assert = require("node:assert/strict");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const { Cluster, Redis } = require("ioredis");
const { createCluster, createSentinel } = require("redis");
const { eventually } = require("./support.js");

const PAUSE_MS = 100;
// Only a timeout makes a client leave a frozen store.
const SILENCE_MS = 1000;
const addresses = (ports) => ports.split(",").map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const [sentinels, seeds] = process.argv.slice(2).map(addresses);
const report = {};
const ignore = () => {};
let isRunning = true;

// failoverDetector is no substitute for socketTimeout: it misses the events of a Sentinel that has just restarted.
const ioredisSentinel = { name: "mymaster", sentinels, sentinelCommandTimeout: SILENCE_MS, socketTimeout: SILENCE_MS };
const nodeRedisOptions = {
  // The socket's timeout counts idle time, and by default it ends the reconnecting.
  // On a busy machine a rediscovery blocks the event loop for a second. A timeout during that starts another, forever.
  socket: { socketTimeout: 3 * SILENCE_MS, reconnectStrategy: () => PAUSE_MS },
  pingInterval: SILENCE_MS / 4,
};

function outcomes(name) {
  return (report[name] = { acknowledged: 0, failed: 0, last_error: "" });
}

function fail(counts, error) {
  Object.assign(counts, { failed: counts.failed + 1, last_error: String(error) });
}

/** Writes until the end of stdin. Then requires `read`, once it gives a result, to return every acknowledged number. */
async function writeAndCheck(name, write, read) {
  const [counts, acknowledged] = [outcomes(name), []];
  for (let number = 0; isRunning; number++) {
    try {
      await write(`n${number}`);
      counts.acknowledged = acknowledged.push(`n${number}`);
    } catch (error) {
      fail(counts, error);
    }
    await sleep(PAUSE_MS);
  }
  let stored;
  await eventually(`${name} reads`, async () => (stored = await read().catch(console.error)));
  assert.deepEqual(acknowledged.filter((number) => !stored.includes(number)), [], `${name}: lost`);
}

function ioredis(name, redis) {
  redis.on("error", ignore);
  return writeAndCheck(name, (number) => redis.sadd(name, number), () => redis.smembers(name));
}

async function nodeRedis(name, create) {
  const counts = outcomes(name);
  let redis;
  const connect = () => create().on("error", ignore).connect().catch((error) => fail(counts, error));
  await eventually(`${name} connects`, async () => (redis = await connect()));
  return writeAndCheck(name, (number) => redis.sAdd(name, number), () => redis.sMembers(name));
}

/** Every acknowledged job must complete. */
function bullmq() {
  // The timeout must exceed drainDelay, the seconds for which the worker blocks.
  const connection = { ...ioredisSentinel, socketTimeout: 2 * SILENCE_MS, maxRetriesPerRequest: null, retryStrategy: () => PAUSE_MS };
  const queue = new Queue("jobs", { connection }).on("error", ignore);
  const recovery = { lockDuration: 5000, stalledInterval: 2000, maxStalledCount: 1000, runRetryDelay: 500 };
  const counts = outcomes("BullMQ worker");
  new Worker("jobs", async () => {}, { connection, drainDelay: 1, ...recovery })
    .on("completed", () => (counts.acknowledged += 1))
    .on("error", (error) => fail(counts, error));
  const completed = async () => (await queue.getJobCountByTypes("waiting", "active")) === 0 && queue.getRanges(["completed"], 0, -1);
  return writeAndCheck("BullMQ producer", (jobId) => queue.add("job", {}, { jobId }), completed);
}

async function main() {
  const print = () => console.log(JSON.stringify(report));
  createInterface(process.stdin).on("line", print).on("close", () => (isRunning = false));
  await Promise.all([
    ioredis("ioredis Sentinel", new Redis(ioredisSentinel)),
    ioredis("ioredis Cluster", new Cluster(seeds, { redisOptions: { socketTimeout: SILENCE_MS } })),
    nodeRedis("node-redis Sentinel", () =>
      createSentinel({
        name: "mymaster",
        sentinelRootNodes: sentinels,
        nodeClientOptions: nodeRedisOptions,
        sentinelClientOptions: nodeRedisOptions,
      }),
    ),
    nodeRedis("node-redis Cluster", () =>
      createCluster({
        rootNodes: seeds.map((socket) => ({ socket })),
        defaults: nodeRedisOptions,
        topologyRefreshOnReconnectionAttemptStrategy: PAUSE_MS,
      }),
    ),
    bullmq(),
  ]);
  process.stdout.write(`${JSON.stringify(report)}\n`, () => process.exit());
}

main();
