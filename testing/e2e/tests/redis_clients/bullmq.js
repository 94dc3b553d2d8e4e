// Tests BullMQ. Usage: node bullmq.js URL URL URL
// Producers use the first store, workers the second, and event listeners and a second worker the third.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { test } = require("node:test");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const { TIMEOUT_MS, address, eventually } = require("./support.js");

const stores = process.argv.slice(2, 5).map(address);
const prefix = process.argv[5] ?? "bull";

/** Runs a test on its own queue. An error event from any BullMQ object fails it. */
function queueTest(name, body) {
  test(name, { timeout: TIMEOUT_MS }, async (t) => {
    const errors = [];
    const own = (object) => {
      object.on("error", (error) => errors.push(error));
      t.after(() => object.close());
      return object;
    };
    const queue = own(new Queue(name, { connection: stores[0], prefix }));
    const events = own(new QueueEvents(name, { connection: stores[2], prefix, lastEventId: "0" }));
    const work = (processor, options) => own(new Worker(name, processor, { connection: stores[1], prefix, ...options }));
    const reaches = (state, count) => eventually(state, async () => (await queue.getJobCountByTypes(state)) === count);
    await body({ queue, events, work, own, reaches });
    assert.deepEqual(errors, []);
  });
}

queueTest("results, progress and logs", async ({ queue, events, work }) => {
  work(async (job) => {
    await job.updateProgress(50);
    await job.log("halfway");
    return { sum: job.data.a + job.data.b };
  });
  const progress = once(events, "progress");
  const job = await queue.add("add", { a: 2, b: 3 });
  assert.deepEqual(await job.waitUntilFinished(events), { sum: 5 });
  assert.equal((await progress)[0].data, 50);
  assert.deepEqual(await queue.getJobLogs(job.id), { logs: ["halfway"], count: 1 });
});

queueTest("two workers run each job once", async ({ queue, work, reaches }) => {
  const seen = [];
  for (const connection of stores.slice(1)) work(async (job) => seen.push(job.data), { connection, concurrency: 8 });
  const numbers = [...Array(30).keys()];
  await queue.addBulk(numbers.map((data) => ({ name: "n", data })));
  await reaches("completed", numbers.length);
  assert.deepEqual(seen.toSorted((a, b) => a - b), numbers);
  assert.equal((await queue.clean(0, 10)).length, 10);
  await queue.obliterate();
  assert.equal(await queue.getCompletedCount(), 0);
});

queueTest("retries and failed jobs", async ({ queue, work, reaches }) => {
  work(async (job) => assert.ok(job.attemptsMade >= 3, "on purpose"));
  const { id } = await queue.add("flaky", {}, { attempts: 3, backoff: { type: "exponential", delay: 20 } });
  await reaches("failed", 1);
  const [failed] = await queue.getFailed();
  assert.deepEqual([failed.id, failed.attemptsMade, failed.failedReason], [id, 3, "on purpose"]);
  await failed.retry();
  await reaches("completed", 1);
});

queueTest("delays", async ({ queue, events, work }) => {
  work(async () => Date.now());
  const later = await queue.add("later", {}, { delay: 3_600_000 });
  const soon = await queue.add("soon", {}, { delay: 300 });
  assert.ok((await soon.waitUntilFinished(events)) >= soon.timestamp + 300);
  assert.equal(await later.getState(), "delayed");
  await later.promote();
  await later.waitUntilFinished(events);
});

queueTest("priorities and pausing", async ({ queue, work, reaches }) => {
  const seen = [];
  await queue.pause();
  work(async (job) => seen.push(job.priority));
  for (const priority of [5, 2_000_000, 1, 70]) await queue.add("ranked", {}, { priority });
  await queue.resume();
  await reaches("completed", 4);
  assert.deepEqual(seen, [1, 5, 70, 2_000_000]);
});

queueTest("flows", async ({ queue, events, work, own }) => {
  work(async (job) => Object.values(await job.getChildrenValues()).reduce((a, b) => a + b, job.data.n));
  const node = (n, ...children) => ({ name: "sum", queueName: queue.name, data: { n }, children });
  const { job } = await own(new FlowProducer({ connection: stores[0], prefix })).add(node(1, node(2, node(4)), node(8)));
  assert.equal(await job.waitUntilFinished(events), 15);
});

queueTest("job schedulers", async ({ queue, work, reaches }) => {
  work(async () => {});
  await queue.upsertJobScheduler("tick", { every: 200, limit: 3 });
  await reaches("completed", 3);
  await queue.removeJobScheduler("tick");
  assert.deepEqual(await queue.getJobSchedulers(), []);
});

queueTest("deduplication, rate limits and retention", async ({ queue, work, reaches }) => {
  const seen = [];
  for (const id of "aabcc") await queue.add(id, {}, { deduplication: { id }, removeOnComplete: 2 });
  work(async (job) => seen.push(job.name), { limiter: { max: 1, duration: 100 } });
  await eventually("three jobs", () => seen.length === 3);
  await reaches("active", 0);
  assert.deepEqual(seen, ["a", "b", "c"]);
  assert.deepEqual((await queue.getCompleted()).map((job) => job.name), ["c", "b"]);
});

queueTest("stalled jobs", async ({ queue, events, work }) => {
  const job = await queue.add("abandoned", {});
  const stalled = once(events, "stalled");
  await work(null, { lockDuration: 200 }).getNextJob("token");
  work(async () => "recovered", { connection: stores[2], stalledInterval: 200 });
  assert.equal((await stalled)[0].jobId, job.id);
  assert.equal(await job.waitUntilFinished(events), "recovered");
});

queueTest("listing workers", async ({ queue, work }) => {
  work(async () => {});
  await eventually("one worker", async () => (await queue.getWorkers()).some((worker) => worker.addr));
});
