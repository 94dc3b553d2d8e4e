// The samples behind a page's charts, and the choice of their period.
//
// The last two minutes are the differences between the page's own polls. Anything earlier is the stores' history.

import { call } from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { stores as storeList } from "../lib/format.js";
import { button } from "./widgets.js";

const LIVE_MS = 120_000;
const HOUR_MS = 3_600_000;
/** Every store ends its samples at multiples of this. */
const INTERVAL_MS = 10_000;
/** The rates of a shorter sample are mostly noise. */
const SHORTEST_MS = 1000;
const PERIODS = { "2 min": LIVE_MS, "15 min": 900_000, "1 hour": HOUR_MS };

export class StoreHistory {
  controls = h("div", { class: "row" });
  #periodMs = HOUR_MS;
  /** @type {Map<number, Moment>} by the number of the interval. A store's samples stay after it fails */
  #past = new Map();
  /** @type {Moment[]} */
  #live = [];
  /** @type {Store[]} */
  #before = [];
  #loadedAt = 0;
  #note = "";

  /** @param {(moments: Moment[], stores: Store[]) => unknown} draw gets the period's moments, oldest first, and at least one */
  constructor(draw) {
    this.draw = draw;
  }

  /**
   * Adds the result of a poll, and returns each store's activity since the previous one.
   * @param {Store[]} stores
   */
  add(stores) {
    const at = Date.now();
    // After a pause, as in a hidden tab, the stores' history fills the gap.
    if (at - (this.#live.at(-1)?.at ?? at) > 2 * INTERVAL_MS) [this.#live, this.#before, this.#loadedAt] = [[], [], 0];
    /** @type {Moment["samples"]} */
    const samples = new Map();
    for (const store of stores) {
      const sample = difference(this.#before.find(({ store_id }) => store_id === store.store_id), store);
      if (sample) samples.set(store.store_id, sample);
    }
    // The first poll has nothing to compare with, which is no gap in the data.
    this.#live = [...this.#live.filter((it) => it.at > at - LIVE_MS && it.samples.size > 0), { at, samples }];
    this.#before = stores;
    if (at - this.#loadedAt > LIVE_MS / 2) void this.#load();
    this.#show();
    return samples;
  }

  async #load() {
    this.#loadedAt = Date.now();
    try {
      /** @type {ClusterHistory} */
      const { now_ms, stores, missing } = await call("/v1/history");
      const offsetMs = Date.now() - Number(now_ms);
      for (const { store_id, samples } of stores) {
        for (const sample of samples.filter((it) => Number(it.duration_ms) >= SHORTEST_MS)) {
          const interval = Math.floor((Number(sample.time_ms) - SHORTEST_MS) / INTERVAL_MS);
          const at = Number(sample.time_ms) - Math.min(Number(sample.duration_ms), INTERVAL_MS) / 2 + offsetMs;
          this.#past.set(interval, { at, samples: new Map(this.#past.get(interval)?.samples).set(store_id, sample) });
        }
      }
      this.#past = new Map([...this.#past].filter(([, { at }]) => at > Date.now() - HOUR_MS).sort(([one], [other]) => one - other));
      this.#note = missing.length ? `No history from ${storeList(missing.map((it) => it.store_id))}.` : "";
    } catch {
      this.#note = "The history could not be loaded.";
    }
    this.#show();
  }

  #show() {
    const choices = Object.entries(PERIODS).map(([name, ms]) => button(name, () => {
      this.#periodMs = ms;
      this.#show();
    }, { "aria-pressed": String(ms === this.#periodMs) }));
    update(this.controls, h("div", { class: "segments", role: "group", "aria-label": "Period" }, choices), h("span", { class: "muted" }, this.#note));
    const past = [...this.#past.values()].filter(({ at }) => at > Date.now() - this.#periodMs && at < this.#live[0].at);
    this.draw([...past, ...this.#live], this.#before);
  }
}

/**
 * @param {Store | undefined} before
 * @param {Store} store
 * @returns {Sample | undefined}
 */
function difference(before, { requests, uptime_ms, cpu_time_ms, resident_bytes }) {
  // Uptime is not distorted by a late response, and reveals a restart.
  const duration_ms = increase(before?.uptime_ms, uptime_ms);
  const earlier = before?.requests;
  if (!requests || !earlier || !duration_ms) return undefined;
  return {
    duration_ms,
    reads: increase(earlier.reads, requests.reads),
    writes: increase(earlier.writes, requests.writes),
    errors: increase(earlier.errors, requests.errors),
    latency_us: Object.fromEntries(requests.latency.map(({ up_to_us, count }, index) => [up_to_us, increase(earlier.latency[index]?.count, count)])),
    cpu_time_ms: cpu_time_ms ? increase(before.cpu_time_ms, cpu_time_ms) : undefined,
    resident_bytes: Number(resident_bytes) || undefined,
  };
}

/**
 * A counter falls if a namespace is deleted with its counts.
 * @param {string | null | undefined} from
 * @param {string | null} to
 */
const increase = (from, to) => Math.max(Number(to) - Number(from ?? to), 0);
