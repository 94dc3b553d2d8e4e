// Charts the request rate and latency of the reachable stores, from the differences between their counters.

import { duration, rate } from "../lib/format.js";
import { Chart } from "./chart.js";

export class Traffic {
  #rates = new Chart("Operations", rate, 10);
  #latency = new Chart("Latency", duration, 1);
  /** @type {Store[]} */
  #before = [];

  /** @param {Store[]} stores */
  add(stores) {
    /** @type {Map<string, number>} */
    const rates = new Map();
    /** @type {Map<number, number>} requests by the upper bound of their bucket, in milliseconds */
    const buckets = new Map();
    for (const { store_id, requests, uptime_ms } of stores) {
      const before = this.#before.find((store) => store.store_id === store_id);
      // Uptime is not distorted by a late response, and reveals a restart.
      const seconds = (Number(uptime_ms) - Number(before?.uptime_ms)) / 1000;
      const earlier = before?.requests;
      if (!requests || !earlier || !(seconds > 0)) continue;
      for (const name of /** @type {const} */ (["reads", "writes", "errors"])) {
        increase(rates, name, (Number(requests[name]) - Number(earlier[name])) / seconds);
      }
      requests.latency.forEach(({ up_to_us, count }, index) => {
        increase(buckets, Number(up_to_us) / 1000, Number(count) - Number(earlier.latency[index]?.count ?? count));
      });
    }
    this.#before = stores;
    return [this.#rates.add(["reads", "writes", "errors"], rates), this.#latency.add(["p50", "p99"], percentiles(buckets))];
  }
}

/**
 * @template K
 * @param {Map<K, number>} sums
 * @param {K} key
 * @param {number} by negative if a namespace was deleted with its counts, and then ignored
 */
const increase = (sums, key, by) => sums.set(key, (sums.get(key) ?? 0) + Math.max(by, 0));

/**
 * Interpolates within a bucket, as Prometheus does. There is no result without requests.
 * @param {Map<number, number>} buckets
 */
function percentiles(buckets) {
  const total = [...buckets.values()].reduce((sum, count) => sum + count, 0);
  /** @type {Map<string, number>} */
  const found = new Map();
  for (const percent of [50, 99]) {
    let [rank, lower] = [(total * percent) / 100, 0];
    for (const [upper, count] of buckets) {
      if (count > 0 && rank <= count) {
        found.set(`p${percent}`, lower + ((upper - lower) * rank) / count);
        break;
      }
      [rank, lower] = [rank - count, upper];
    }
  }
  return found;
}
