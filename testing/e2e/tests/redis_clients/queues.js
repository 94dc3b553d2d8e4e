// A workload of failover.rs: job queues on a list, on a consumer group and on BullMQ. Usage: node queues.js URL...
//
// Each queue has a producer and a consumer on every store. Each line on stdin is answered with a line of JSON: the
// outcomes so far, for each operation and store. At the end of stdin the queues drain, the checks run and a last line
// follows. The program fails if an acknowledged job is lost, a rejected one appears, or one is taken twice.
"use strict";

const assert = require("node:assert/strict");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const { Redis, ReplyError } = require("ioredis");
const { address, eventually } = require("./support.js");

const PAUSE_MS = 50;
const urls = process.argv.slice(2);
const report = {};
const running = { producers: true, consumers: true };
const loops = { producers: [], consumers: [] };
const ignore = () => {};

/** Connects with resending off, so that only the store can apply a command twice. */
function connect(url) {
  const options = { enableOfflineQueue: false, maxRetriesPerRequest: 0, autoResendUnfulfilledCommands: false };
  return new Redis(url, { ...options, retryStrategy: () => PAUSE_MS }).on("error", ignore);
}

function outcomes(operation, store) {
  report[operation] ??= urls.map(() => ({ acknowledged: 0, unknown: 0, rejected: 0 }));
  return report[operation][store];
}

function classify(error) {
  return error instanceof ReplyError && !error.message.startsWith("OUTCOMEUNKNOWN") ? "rejected" : "unknown";
}

/** Calls `step` whenever its own connection is up, and counts the outcomes. A step that returns null did nothing. */
function repeat(role, operation, store, step) {
  const [redis, counts] = [connect(urls[store]), outcomes(operation, store)];
  const loop = async () => {
    while (running[role]) {
      const [isUp, started] = [redis.status === "ready", Date.now()];
      const outcome = isUp && (await step(redis).then((reply) => reply !== null && "acknowledged", classify));
      if (outcome) counts[outcome] += 1;
      // On a slow machine, producers slow down so that consumers keep up.
      if (role === "producers") await sleep(PAUSE_MS + Math.min(2 * (Date.now() - started), 1000));
      if (outcome !== "acknowledged") await sleep(PAUSE_MS);
    }
    redis.disconnect();
  };
  loops[role].push(loop());
}

/** Submits distinct jobs through every store. Returns the jobs by outcome. */
function produce(operation, submit) {
  const jobs = { acknowledged: [], unknown: [], rejected: [] };
  let count = 0;
  for (const store of urls.keys()) {
    repeat("producers", operation, store, async (redis) => {
      const job = `job-${count++}`;
      try {
        await submit(redis, job, store);
        jobs.acknowledged.push(job);
      } catch (error) {
        jobs[classify(error)].push(job);
        throw error;
      }
    });
  }
  return jobs;
}

function assertDistinct(jobs, message) {
  assert.deepEqual(jobs.toSorted().filter((job, index, sorted) => job === sorted[index + 1]), [], message);
}

function assertIncludes(all, some, message) {
  const known = new Set(all);
  assert.deepEqual(some.filter((job) => !known.has(job)), [], message);
}

function assertStoredOnce(jobs, stored, queue) {
  assertDistinct(stored, `${queue}: stored twice`);
  assertIncludes(stored, jobs.acknowledged, `${queue}: lost`);
  assertIncludes([...jobs.acknowledged, ...jobs.unknown], stored, `${queue}: stored although rejected`);
}

/** Each consumer moves jobs to its own list, where they stay. */
function list() {
  const jobs = produce("RPUSH", (redis, job) => redis.rpush("list", job));
  const replies = urls.map(() => []);
  for (const store of urls.keys()) {
    repeat("consumers", "BLMOVE", store, async (redis) => {
      const job = await redis.blmove("list", `moved:${store}`, "LEFT", "RIGHT", 1);
      return job && replies[store].push(job);
    });
  }
  return {
    isDrained: async (redis) => (await redis.llen("list")) === 0,
    async check(redis) {
      const moved = await Promise.all(urls.map((_, store) => redis.lrange(`moved:${store}`, 0, -1)));
      assertStoredOnce(jobs, moved.flat(), "list");
      assertDistinct(replies.flat(), "BLMOVE returned a job twice");
      for (const store of urls.keys()) {
        assertIncludes(moved[store], replies[store], "BLMOVE returned a job that it did not move");
        const unreported = moved[store].length - replies[store].length;
        assert.ok(unreported <= outcomes("BLMOVE", store).unknown, `BLMOVE moved ${unreported} jobs without a reply`);
      }
    },
  };
}

/** Entries whose delivery or XACK was interrupted stay pending, and are claimed at the end. */
async function stream(admin) {
  await admin.xgroup("CREATE", "stream", "group", "0", "MKSTREAM");
  const jobs = produce("XADD", (redis, job) => redis.xadd("stream", "*", "job", job));
  const [delivered, finished] = [[], new Set()];
  const jobOf = ([, fields]) => fields[1];
  for (const store of urls.keys()) {
    repeat("consumers", "XREADGROUP", store, async (redis) => {
      const reply = await redis.xreadgroup("GROUP", "group", store, "COUNT", 1, "BLOCK", 1000, "STREAMS", "stream", ">");
      if (!reply) return null;
      const [[, [entry]]] = reply;
      delivered.push(jobOf(entry));
      await redis.xack("stream", "group", entry[0]).then(() => finished.add(jobOf(entry)), ignore);
    });
  }
  return {
    async isDrained(redis) {
      const [group] = await redis.xinfo("GROUPS", "stream");
      return group[group.indexOf("lag") + 1] === 0;
    },
    async check(redis) {
      assertStoredOnce(jobs, (await redis.xrange("stream", "-", "+")).map(jobOf), "stream");
      assertDistinct(delivered, "XREADGROUP delivered a new entry twice");
      const claimed = (await redis.xautoclaim("stream", "group", "last", 0, "0", "COUNT", 10_000))[1].map(jobOf);
      assertIncludes([...delivered, ...claimed], jobs.acknowledged, "stream: neither delivered nor pending");
      assert.deepEqual(claimed.filter((job) => finished.has(job)), [], "pending after XACK");
      const unreported = new Set([...delivered, ...claimed]).size - delivered.length;
      const unknown = report.XREADGROUP.reduce((sum, counts) => sum + counts.unknown, 0);
      assert.ok(unreported <= unknown, `XREADGROUP took ${unreported} entries without a reply`);
    },
  };
}

/** BullMQ keeps its own reconnection and resending. It may run a job again after a stall. */
function bullmq() {
  const connections = urls.map((url) => ({ ...address(url), retryStrategy: () => PAUSE_MS }));
  const queues = connections.map((connection) => new Queue("jobs", { connection }).on("error", ignore));
  const jobs = produce("Queue.add", (_, job, store) => queues[store].add(job, {}, { jobId: job }));
  const processed = [];
  const recovery = { lockDuration: 5000, stalledInterval: 2000, maxStalledCount: 1000, runRetryDelay: 500 };
  const workers = connections.map((options, store) => {
    // By default ioredis gives up after 20 reconnects, and BullMQ then marks a finished job as failed.
    const connection = { ...options, maxRetriesPerRequest: null };
    const counts = outcomes("Worker", store);
    const worker = new Worker("jobs", async (job) => processed.push(job.id), { connection, ...recovery });
    return worker.on("completed", () => (counts.acknowledged += 1)).on("error", (error) => (counts[classify(error)] += 1));
  });
  return {
    isDrained: async () => (await queues[0].getJobCountByTypes("waiting", "active")) === 0,
    async check(redis) {
      assertIncludes(processed, jobs.acknowledged, "BullMQ: never processed");
      assert.deepEqual((await queues[0].getFailed()).map((job) => job.failedReason), [], "BullMQ: failed");
      assertIncludes(await redis.zrange("bull:jobs:completed", 0, -1), jobs.acknowledged, "BullMQ: not completed");
      await Promise.all([...workers, ...queues].map((it) => it.close()));
    },
  };
}

async function main() {
  const admin = new Redis(urls[0], { maxRetriesPerRequest: null, retryStrategy: () => PAUSE_MS }).on("error", ignore);
  const queues = [await stream(admin), list(), bullmq()];
  const print = () => console.log(JSON.stringify(report));
  const stop = (role) => {
    running[role] = false;
    return Promise.all(loops[role]);
  };
  await new Promise((resolve) => createInterface(process.stdin).on("line", print).on("close", resolve));

  await stop("producers");
  for (const queue of queues) await eventually("the queue drains", () => queue.isDrained(admin));
  await stop("consumers");
  for (const queue of queues) await queue.check(admin);
  admin.disconnect();
  print();
}

main();
