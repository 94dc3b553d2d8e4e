// A Redis Cluster application on ioredis and BullMQ. Usage: node slots.js PORTS DIRECTORY before|after
//
// It keeps its acknowledged writes in the directory, and at the end of stdin requires those of both runs to be stored.
// Only the second run has workers, so it inherits a backlog.
"use strict";

const assert = require("node:assert/strict");
const { existsSync, readFileSync, writeFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const { Cluster } = require("ioredis");
const { eventually } = require("./support.js");

const [ports, directory, phase] = process.argv.slice(2);
const seeds = ports.split(",").map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const LOCKS = Array.from({ length: 20 }, (_, number) => `lock${number}`);
const report = {};
const ignore = () => {};
const connect = () => new Cluster(seeds, { slotsRefreshTimeout: 10_000, redisOptions: { maxRetriesPerRequest: null } }).on("error", ignore);
let isRunning = true;

async function writeAndCheck(name, write, read) {
  const [counts, file] = [(report[name] = { acknowledged: 0, failed: 0, last_error: "" }), `${directory}/${name}.json`];
  const acknowledged = existsSync(file) ? JSON.parse(readFileSync(file)) : [];
  for (let number = 0; isRunning; number++) {
    try {
      await write(`${phase}${number}`, number);
      acknowledged.push(`${phase}${number}`);
      counts.acknowledged += 1;
    } catch (error) {
      Object.assign(counts, { failed: counts.failed + 1, last_error: String(error) });
    }
    await sleep(100);
  }
  writeFileSync(file, JSON.stringify(acknowledged));
  let stored;
  await eventually(`${name} reads`, async () => (stored = await read().catch(console.error)));
  assert.deepEqual(acknowledged.filter((id) => !stored.includes(id)), [], `${name}: lost`);
}

function locks() {
  const redis = connect();
  redis.defineCommand("take", { numberOfKeys: 2, lua: "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('SADD', KEYS[2], ARGV[1])" });
  const take = (id, number) => redis.take(LOCKS[number % LOCKS.length], `fence:{${LOCKS[number % LOCKS.length]}}`, id);
  return writeAndCheck("ioredis", take, async () => (await Promise.all(LOCKS.map((lock) => redis.smembers(`fence:{${lock}}`)))).flat());
}

function jobs(name) {
  const options = { connection: connect(), prefix: `{${name}}` };
  const queue = new Queue(name, options).on("error", ignore);
  const add = (jobId) => queue.add("job", {}, { jobId });
  if (phase === "before") return writeAndCheck(name, add, () => queue.getRanges(["waiting"], 0, -1));
  const recovery = { drainDelay: 1, lockDuration: 5000, stalledInterval: 2000, maxStalledCount: 1000, runRetryDelay: 500 };
  new Worker(name, async () => {}, { ...options, ...recovery, concurrency: 4 }).on("error", ignore);
  return writeAndCheck(name, add, async () => (await queue.getJobCountByTypes("waiting", "active")) === 0 && queue.getRanges(["completed"], 0, -1));
}

async function main() {
  createInterface(process.stdin).on("line", () => console.log(JSON.stringify(report))).on("close", () => (isRunning = false));
  await Promise.all([locks(), ...["a", "b", "c", "d"].map(jobs)]);
  process.stdout.write(`${JSON.stringify(report)}\n`, () => process.exit());
}

main();
