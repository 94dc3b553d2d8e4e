// Charts the request rate and latency of the reachable stores.

import { duration, rate } from "../lib/format.js";
import { Chart } from "./chart.js";

const COUNTERS = /** @type {const} */ (["reads", "writes", "errors"]);
/** The upper bound of the first bucket. Each further one is twice the one before. */
const FIRST_BOUND_US = 50;

const rateChart = new Chart("Operations", rate, 10, rates);
const latencyChart = new Chart("Latency", duration, 1, percentiles);

/** @param {Moment[]} moments */
export const trafficCharts = (moments) => [rateChart.draw([...COUNTERS], moments), latencyChart.draw(["p50", "p99"], moments)];

/** @param {Moment["samples"]} samples */
function rates(samples) {
  /** @type {Map<string, number>} */
  const sums = new Map();
  for (const sample of samples.values()) {
    for (const name of COUNTERS) sums.set(name, (sums.get(name) ?? 0) + (1000 * Number(sample[name])) / Number(sample.duration_ms));
  }
  return sums;
}

/**
 * In milliseconds. Interpolates within a bucket, as Prometheus does. There is no result without requests.
 * @param {Moment["samples"]} samples
 */
function percentiles(samples) {
  /** @type {Record<number, number>} integer keys are listed in ascending order */
  const buckets = {};
  for (const [bound, count] of [...samples.values()].flatMap((sample) => Object.entries(sample.latency_us))) {
    buckets[Number(bound)] = (buckets[Number(bound)] ?? 0) + Number(count);
  }
  const total = Object.values(buckets).reduce((sum, count) => sum + count, 0);
  /** @type {Map<string, number>} */
  const found = new Map();
  for (const percent of [50, 99]) {
    let rank = (total * percent) / 100;
    for (const [bound, count] of Object.entries(buckets)) {
      if (count > 0 && rank <= count) {
        const upper = Number(bound);
        const lower = upper > FIRST_BOUND_US ? upper / 2 : 0;
        found.set(`p${percent}`, (lower + ((upper - lower) * rank) / count) / 1000);
        break;
      }
      rank -= count;
    }
  }
  return found;
}
