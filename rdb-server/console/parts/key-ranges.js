// The regions of a sharded namespace in key order: a chart of their sizes and loads, and a list with their stores.

import { call } from "../lib/api.js";
import { bytesOf, shortLabel } from "../lib/bytes.js";
import { h, svg, update } from "../lib/dom.js";
import { count, rate, size } from "../lib/format.js";
import { listCard } from "./list-card.js";
import { stateBadge } from "./placement.js";
import { poll } from "./widgets.js";

/** @typedef {RegionPlacement & { title: string, load: number }} KeyRange */

const KEY_CHARACTERS = 24;

/** @param {RegionPlacement["range"]} range */
function rangeTitle({ start, start_base64, start_hidden, end, end_base64, end_hidden } = {}) {
  const [from, to] = [bytesOf(start, start_base64), bytesOf(end, end_base64)].map((key) => shortLabel(key, KEY_CHARACTERS));
  return `${start_hidden ? "hidden key" : from || "first key"} – ${end_hidden ? "hidden key" : to || "last key"}`;
}

/** @param {Pick<RegionPlacement, "range" | "slots">} region */
export const shardTitle = ({ range, slots }) => (slots ? `slots ${slots.first} – ${slots.last}` : rangeTitle(range));

/**
 * A column for each range, with a labelled bar for its size and one for its load. Many columns scroll sideways.
 * @param {KeyRange[]} ranges
 */
function bars(ranges) {
  /**
   * @param {string} name
   * @param {number[]} values
   * @param {(value: number) => string} format
   */
  const row = (name, values, format) => {
    const highest = Math.max(...values);
    return h("tr", {}, h("th", { scope: "row" }, name), values.map((value) => {
      const height = 1 + (highest && (39 * value) / highest);
      return h("td", {}, format(value), svg("svg", { height, "aria-hidden": "true" }, svg("rect", { width: "100%", height })));
    }));
  };
  const labels = ranges.map(({ id, title }) => h("th", { scope: "col" }, h("div", { class: "key" }, title), h("div", { class: "muted" }, `region ${id}`)));
  return h("div", { class: "scroll ranges", tabindex: 0, role: "group", "aria-label": "Size and load by key range" },
    h("table", {},
      h("tbody", {}, row("Size", ranges.map(({ bytes }) => Number(bytes)), size), row("Load", ranges.map(({ load }) => load), rate)),
      h("tfoot", {}, h("tr", {}, h("td"), labels))));
}

/**
 * Names the highest bars, which may be scrolled out of view.
 * @param {KeyRange[]} ranges
 */
function peaks(ranges) {
  const [largest] = ranges.toSorted((one, other) => Number(other.bytes) - Number(one.bytes));
  const [busiest] = ranges.toSorted((one, other) => other.load - one.load);
  return h("p", { class: "muted hint" }, `Largest: region ${largest.id}, ${size(largest.bytes)}.`, busiest.load > 0 && ` Busiest: region ${busiest.id}, ${rate(busiest.load)}.`);
}

/**
 * @param {string} namespace
 * @param {boolean} hasSlots
 */
export function keyRanges(namespace, hasSlots) {
  const chart = h("div");
  const list = listCard(hasSlots ? "Shard" : "Key range", [hasSlots ? "Slots" : "Keys from – before", "Region", "State", "Stores", "Leader", ">Keys", ">Size", ">Load"], "There are no regions yet.", false);
  list.view.before(chart);
  let before = { atMs: 0, requests: new Map([["", 0]]) };
  const banner = poll(2000, [chart, list.view], async () => {
    /** @type {{ regions: RegionPlacement[] }} */
    const { regions } = await call(`/v1/regions?namespace=${namespace}`);
    const now = { atMs: performance.now(), requests: new Map(regions.map(({ id, requests }) => [id, Number(requests)])) };
    const ranges = regions.filter(({ range, slots }) => range || slots).map((region) => {
      const answered = Number(region.requests) - (before.requests.get(region.id) ?? Infinity);
      const load = (Math.max(answered, 0) * 1000) / (now.atMs - before.atMs);
      return { ...region, title: shardTitle(region), load };
    });
    const place = (/** @type {KeyRange} */ { range, slots }) => slots?.first ?? range?.position ?? 0;
    ranges.sort((one, other) => place(one) - place(other));
    before = now;
    update(chart, ranges.length > 1 && [bars(ranges), peaks(ranges)]);
    list.set(ranges.map(({ id, title, state, voters, leader, keys, bytes, load }, at) => ({
      name: `${title.toLowerCase()} ${id} ${state}`,
      position: at,
      cells: [title, id, stateBadge(state), voters.join(", "), leader ? `Store ${leader}` : "none", count(keys), size(bytes), rate(load)],
    })));
  });
  return [banner, list.card];
}
