// The CPU and memory use of the stores' processes.

import { size } from "../lib/format.js";
import { byStore, Chart } from "./chart.js";
import { meter } from "./widgets.js";

const MIB = 2 ** 20;
/** The charts of a larger cluster show the stores that use most. */
const MOST_CHARTED = 10;

/** @param {number} value */
const percent = (value) => `${Math.round(value)}%`;

/** @param {Sample | undefined} sample */
const cpuPercent = (sample) => (100 * Number(sample?.cpu_time_ms)) / Number(sample?.duration_ms);

/** @type {Chart<Sample>[]} */
const CHARTS = [
  new Chart("CPU, in percent of one core", percent, 10, byStore(cpuPercent)),
  new Chart("Resident memory", (mib) => size(mib * MIB), 10, byStore((sample) => Number(sample.resident_bytes) / MIB)),
];

/**
 * @param {Moment[]} moments
 * @param {Store[]} stores
 */
export function resourceCharts(moments, stores) {
  const names = stores.filter(({ state }) => state !== "removed").map(({ store_id }) => `Store ${store_id}`);
  return CHARTS.map((chart) => {
    const use = chart.measure(moments[moments.length - 1].samples);
    const highest = names.toSorted((one, other) => (use.get(other) ?? 0) - (use.get(one) ?? 0)).slice(0, MOST_CHARTED);
    return chart.draw(names.filter((it) => highest.includes(it)), moments);
  });
}

/**
 * The latest CPU and memory use, for a table.
 * @param {Store | undefined} store
 * @param {Sample | undefined} sample
 * @returns {Child[]}
 */
export function resourceCells(store, sample) {
  if (!store) return ["–", "–"];
  const [cpu, used, limit] = [cpuPercent(sample), Number(store.resident_bytes), Number(store.memory_limit_bytes)];
  return [
    cpu >= 0 ? percent(cpu) : "–",
    used ? [size(used), limit > 0 && [` of ${size(limit)}`, meter(`Memory use of store ${store.store_id}`, used, limit)]] : "–",
  ];
}
