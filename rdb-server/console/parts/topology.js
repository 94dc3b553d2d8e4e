// Draws the stores, their leaderships, and the links between them.

import { h, svg } from "../lib/dom.js";
import { duration } from "../lib/format.js";
import { META_REGION } from "./placement.js";

const BOX = { width: 144, height: 68 };
/** With more stores, the labels of healthy links would overlap. */
const MOST_LABELLED = 5;

/**
 * A link is broken if either end reports that it cannot reach the other. It is unknown if neither end responded.
 * @param {Store} one
 * @param {Store} other
 * @param {number} viewer the store that collected the reports
 */
function link(one, other, viewer) {
  const times = [[one, other], [other, one]].flatMap(([from, to]) => {
    if (from.store_id === viewer && !to.reachable) return [undefined];
    return from.round_trip_us ? [from.round_trip_us[to.store_id]] : [];
  });
  if (times.length === 0) return { state: "unknown", text: "unknown" };
  if (times.includes(undefined)) return { state: "broken", text: "broken" };
  return { state: "up", text: duration(Math.max(...times.map(Number)) / 1000) };
}

/**
 * @param {Store} store
 * @param {Region[]} regions
 */
function role(store, regions) {
  if (!store.reachable) return "unreachable";
  if (store.state !== "up") return store.state;
  const led = regions.filter((region) => region.leader === store.store_id);
  if (led.length > 0) return `leader: ${[...new Set(led.map((region) => (region.region_id === META_REGION ? "meta" : "data")))].join(", ")}`;
  if (regions.some((region) => !region.quorum && region.stores.includes(store.store_id))) return "no quorum";
  return store.non_voting ? "non-voting" : "follower";
}

/** @param {Status} status */
export function topology({ stores, regions, answered_by }) {
  // The stores stand on an ellipse that grows with their number.
  const radius = stores.length === 1 ? 0 : Math.max(150, 42 * stores.length);
  const places = stores.map((store, index) => {
    const angle = 2 * Math.PI * (index / stores.length - (stores.length === 2 ? 0.25 : 0));
    return { store, x: Math.round(radius * 1.1 * Math.sin(angle)), y: Math.round(-radius * 0.85 * Math.cos(angle)) };
  });
  const links = places.flatMap((one, index) => places.slice(index + 1).map((other) => ({ one, other, ...link(one.store, other.store, answered_by) })));
  const lines = links.map(({ one, other, state }) => svg("line", { class: `link ${state}`, x1: one.x, y1: one.y, x2: other.x, y2: other.y }));
  const labels = links.filter(({ state }) => state === "broken" || stores.length <= MOST_LABELLED).map(({ one, other, state, text }) =>
    svg("g", { class: `link-label ${state}`, transform: `translate(${(one.x + other.x) / 2} ${(one.y + other.y) / 2})` },
      svg("rect", { x: -34, y: -11, width: 68, height: 22, rx: 11 }), svg("text", { y: 4 }, text)));
  const boxes = places.map(({ store, x, y }) => {
    const text = role(store, regions);
    return svg("g", { class: `store ${text.split(/[: ]/)[0]}`, transform: `translate(${x} ${y})` },
      svg("rect", { x: -BOX.width / 2, y: -BOX.height / 2, ...BOX, rx: 10 }),
      svg("text", { class: "name", y: -12 }, `Store ${store.store_id}${store.store_id === answered_by ? " (this)" : ""}`),
      svg("text", { class: "address", y: 5 }, store.address.length > 21 ? `${store.address.slice(0, 20)}…` : store.address),
      svg("text", { class: "role", y: 23 }, text));
  });
  const [xs, ys] = [[0, ...places.map(({ x }) => x)], [0, ...places.map(({ y }) => y)]];
  const [width, height] = [Math.max(2 * Math.max(...xs) + BOX.width + 8, 420), Math.max(...ys) - Math.min(...ys) + BOX.height + 8];
  const description = [
    ...stores.map((store) => `Store ${store.store_id} at ${store.address}: ${role(store, regions)}`),
    ...links.map(({ one, other, text }) => `Link between stores ${one.store.store_id} and ${other.store.store_id}: ${text}`),
  ];
  return [
    svg("svg", { class: "topology", "aria-hidden": "true", viewBox: `${-width / 2} ${Math.min(...ys) - BOX.height / 2 - 4} ${width} ${height}` }, lines, labels, boxes),
    h("ul", { class: "for-readers" }, description.map((line) => h("li", {}, line))),
  ];
}
