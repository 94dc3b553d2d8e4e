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
export function rangeTitle({ start, start_base64, start_hidden, end, end_base64, end_hidden } = {}) {
  const [from, to] = [bytesOf(start, start_base64), bytesOf(end, end_base64)].map((key) => shortLabel(key, KEY_CHARACTERS));
  return `${start_hidden ? "hidden key" : from || "first key"} – ${end_hidden ? "hidden key" : to || "last key"}`;
}

/**
 * One bar for each range.
 * @param {string} name
 * @param {KeyRange[]} ranges
 * @param {(range: KeyRange) => number} measure
 * @param {(value: number) => string} format
 */
function bars(name, ranges, measure, format) {
  const highest = Math.max(...ranges.map(measure));
  const rectangles = ranges.map((range, at) => {
    const height = 1 + (highest && (39 * measure(range)) / highest);
    const title = svg("title", {}, `${range.title}: ${format(measure(range))}, on stores ${range.voters.join(", ")}`);
    return svg("rect", { x: at + 0.05, y: 40 - height, width: 0.9, height }, title);
  });
  const label = `${name} by key range, at most ${format(highest)}`;
  return [h("p", { class: "muted hint" }, label), svg("svg", { class: "ranges", role: "img", "aria-label": label, viewBox: `0 0 ${ranges.length} 40`, preserveAspectRatio: "none" }, rectangles)];
}

/** @param {string} namespace */
export function keyRanges(namespace) {
  const chart = h("div");
  const list = listCard("Key range", ["Keys from – before", "Region", "State", "Stores", "Leader", ">Keys", ">Size", ">Load"], "There are no regions yet.", false);
  list.view.before(chart);
  let before = { atMs: 0, requests: new Map([["", 0]]) };
  const banner = poll(2000, [chart, list.view], async () => {
    /** @type {{ regions: RegionPlacement[] }} */
    const { regions } = await call(`/v1/regions?namespace=${namespace}`);
    const now = { atMs: performance.now(), requests: new Map(regions.map(({ id, requests }) => [id, Number(requests)])) };
    const ranges = regions.filter(({ range }) => range).map((region) => {
      const answered = Number(region.requests) - (before.requests.get(region.id) ?? Infinity);
      const load = (Math.max(answered, 0) * 1000) / (now.atMs - before.atMs);
      return { ...region, title: rangeTitle(region.range), load };
    });
    ranges.sort((one, other) => (one.range?.position ?? 0) - (other.range?.position ?? 0));
    before = now;
    update(chart, ranges.length > 1 && [bars("Size", ranges, ({ bytes }) => Number(bytes), size), bars("Load", ranges, ({ load }) => load, rate)]);
    list.set(ranges.map(({ id, title, state, voters, leader, keys, bytes, load }, at) => ({
      name: `${title.toLowerCase()} ${id} ${state}`,
      position: at,
      cells: [title, id, stateBadge(state), voters.join(", "), leader ? `Store ${leader}` : "none", count(keys), size(bytes), rate(load)],
    })));
  });
  return [banner, list.card];
}
