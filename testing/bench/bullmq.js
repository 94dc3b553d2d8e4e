// Adds and completes BullMQ jobs in a closed loop. Usage: node bullmq.js URL SECONDS JOBS_AT_ONCE VALUE_BYTES QUEUED_JOBS
// Prints [jobs, jobs per second, p50, p99, max], with the microseconds from adding a job to its completion. The count
// includes the first jobs, whose CPU time the caller measures too.
"use strict";

const { performance } = require("node:perf_hooks");
const { setTimeout } = require("node:timers");
const { URL } = require("node:url");
const { Queue, Worker } = require("bullmq");

const { hostname, port } = new URL(process.argv[2]);
const [seconds, concurrency, bytes, queued] = process.argv.slice(3).map(Number);

function fail(error) {
  console.error(String(error));
  process.exit(1);
}

async function main() {
  const name = `bench-${process.pid}`;
  // Kvrocks reports a version of Redis that BullMQ rejects.
  const options = { connection: { host: hostname, port: Number(port) }, skipVersionCheck: true };
  const queue = new Queue(name, options).on("error", fail);
  const waiting = new Map();
  const worker = new Worker(name, async () => {}, { ...options, concurrency }).on("error", fail);
  worker.on("completed", (job) => waiting.get(job.data.caller)());

  const payload = "x".repeat(bytes);
  async function runJob(caller) {
    const began = performance.now();
    const completed = new Promise((resolve) => waiting.set(caller, resolve));
    await Promise.all([queue.add("job", { caller, payload }, { removeOnComplete: true }), completed]);
    return Math.round((performance.now() - began) * 1e3);
  }

  // The first jobs connect and load the scripts.
  const callers = [...Array(queued).keys()];
  await Promise.all(callers.map(runJob));
  const latencies = [];
  const began = performance.now();
  async function repeat(caller) {
    while (performance.now() - began < seconds * 1e3) latencies.push(await runJob(caller));
  }
  await Promise.all(callers.map(repeat));
  const rate = (latencies.length * 1e3) / (performance.now() - began);
  latencies.sort((a, b) => a - b);
  const quantiles = [0.5, 0.99, 1].map((share) => latencies[Math.ceil(share * latencies.length) - 1]);
  process.stdout.write(JSON.stringify([queued + latencies.length, rate, ...quantiles]), () => process.exit(0));
}

setTimeout(fail, (seconds + 30) * 1e3, "the jobs do not complete");
main().catch(fail);
