// The application of the migration page. It adds BullMQ jobs faster than it runs them, until SIGTERM.
// With the argument `finish`, it only runs the remaining jobs. It lists the jobs in added.log and done.log.
"use strict";

const { appendFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { URL } = require("node:url");
const { Queue, Worker } = require("bullmq");

const { hostname, port, password } = new URL(process.env.REDIS_URL);
const connection = { host: hostname, port: Number(port), password: decodeURIComponent(password) };
const finishes = process.argv[2] === "finish";

function fail(error) {
  console.error(error);
  process.exit(1);
}

async function runJob(job) {
  if (!finishes) await sleep(30);
  if (job.name === "flaky" && job.attemptsMade === 0) throw new Error("the first attempt fails");
  appendFileSync("done.log", `${job.id} ${job.data.text}\n`);
}

async function main() {
  const queue = new Queue("orders", { connection }).on("error", fail);
  const worker = new Worker("orders", runJob, { connection, concurrency: finishes ? 20 : 1 }).on("error", fail);
  const kinds = Object.entries({
    plain: { removeOnComplete: true },
    delayed: { delay: 1000 },
    ranked: { priority: 5 },
    flaky: { attempts: 2, backoff: 200 },
  });
  let isStopping = finishes;
  process.on("SIGTERM", () => (isStopping = true));
  for (let round = 0; !isStopping; round++) {
    const jobs = await queue.addBulk(kinds.map(([name, opts]) => ({ name, opts, data: { text: `${name}-${round}` } })));
    appendFileSync("added.log", jobs.map((job) => `${job.id} ${job.data.text}\n`).join(""));
    await sleep(40);
  }
  const remaining = () => queue.getJobCountByTypes("waiting", "delayed", "prioritized", "active");
  while (finishes && (await remaining()) > 0) await sleep(50);
  await worker.close();
  console.log(`stopped on port ${port} with ${(await remaining()) > 0 ? "jobs" : "none"} left`);
  await queue.close();
}

main().catch(fail);
