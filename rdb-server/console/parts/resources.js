// The CPU and memory use of the stores' processes. CPU use is the difference between two reports.

import { size } from "../lib/format.js";
import { Chart } from "./chart.js";
import { meter } from "./widgets.js";

const MIB = 2 ** 20;
/** The charts of a larger cluster show the stores that use most. */
const MOST_CHARTED = 10;

/** @param {number} value */
const percent = (value) => `${Math.round(value)}%`;

/** @param {Store} store */
const name = (store) => `Store ${store.store_id}`;

export class Resources {
  #cpuChart = new Chart("CPU, in percent of one core", percent, 10);
  #memoryChart = new Chart("Resident memory", (mib) => size(mib * MIB), 10);
  /** @type {Store[]} */
  #before = [];
  /** @type {Map<string, number>} */
  #cpu = new Map();

  /**
   * Adds a sample and draws the charts.
   * @param {Store[]} stores
   */
  add(stores) {
    this.#cpu = new Map();
    for (const store of stores) {
      const before = this.#before.find(({ store_id }) => store_id === store.store_id);
      if (!store.cpu_time_ms || !before?.cpu_time_ms) continue;
      const [used, elapsed] = [Number(store.cpu_time_ms) - Number(before.cpu_time_ms), Number(store.uptime_ms) - Number(before.uptime_ms)];
      // Both start again with the store.
      if (used >= 0 && elapsed > 0) this.#cpu.set(name(store), (100 * used) / elapsed);
    }
    this.#before = stores;
    const memory = new Map(stores.filter((store) => Number(store.resident_bytes)).map((store) => [name(store), Number(store.resident_bytes) / MIB]));
    const names = stores.filter(({ state }) => state !== "removed").map(name);
    /** @param {Map<string, number>} use */
    const top = (use) => {
      const highest = names.toSorted((one, other) => (use.get(other) ?? 0) - (use.get(one) ?? 0)).slice(0, MOST_CHARTED);
      return names.filter((it) => highest.includes(it));
    };
    return [this.#cpuChart.add(top(this.#cpu), this.#cpu), this.#memoryChart.add(top(memory), memory)];
  }

  /**
   * The latest CPU and memory use, for a table.
   * @param {Store | undefined} store
   * @returns {Child[]}
   */
  cells(store) {
    if (!store) return ["–", "–"];
    const [cpu, used, limit] = [this.#cpu.get(name(store)), Number(store.resident_bytes), Number(store.memory_limit_bytes)];
    return [
      cpu === undefined ? "–" : percent(cpu),
      used ? [size(used), limit > 0 && [` of ${size(limit)}`, meter(`Memory use of store ${store.store_id}`, used, limit)]] : "–",
    ];
  }
}
