// Summaries of placement that stay small in a large cluster: the stores by zone, and the regions by state.

import { h } from "../lib/dom.js";
import { count, duration, plural } from "../lib/format.js";
import { badge, table } from "./widgets.js";

export const META_REGION = "1";
const MOST_LINKS = 12;

/** @param {string} name */
const zoneName = (name) => name || "(none)";

/** @type {Record<string, Tone>} worst first */
const STATES = { "no quorum": "bad", "under-replicated": "warn", splitting: "plain", moving: "plain", ok: "good" };

/** @param {string} state */
export const stateBadge = (state) => badge(STATES[state] ?? "plain", state);

/**
 * @param {{ state: string }[]} regions
 * @param {Placement} placement
 */
export function regionSummary(regions, placement) {
  const counts = Object.entries(STATES).map(([state, tone]) => ({ state, tone, number: regions.filter((region) => region.state === state).length }));
  return h("p", { class: "row" },
    `${plural(regions.length, "region")}:`,
    counts.filter(({ number }) => number > 0).map(({ state, tone, number }) => badge(tone, `${count(number)} ${state}`)),
    placement.paused && badge("warn", "moves are paused"));
}

/** @param {Store} store */
function storeBadge({ store_id, address, reachable, state, disk_full }) {
  const problem = !reachable ? "unreachable" : disk_full ? "full" : state !== "up" && state;
  const tone = !problem ? "good" : reachable && !disk_full ? "warn" : "bad";
  return h("span", { class: `badge ${tone}`, title: address }, problem ? `${store_id} ${problem}` : store_id);
}

/** @param {Status} status */
export function zoneTable({ stores, preferred_zones }) {
  const rows = [...new Set(stores.map((store) => store.zone))].sort().map((name) => {
    const members = stores.filter((store) => store.zone === name);
    /** @param {"regions" | "leaders"} field */
    const sum = (field) => count(members.reduce((total, store) => total + store[field], 0));
    const rank = preferred_zones.indexOf(name) + 1;
    return { key: name, cells: [[zoneName(name), rank > 0 && [" ", badge("plain", `preferred ${rank}`)]], h("div", { class: "row tight" }, members.map(storeBadge)), sum("regions"), sum("leaders")] };
  });
  return table("Stores by zone", ["Zone", "Stores", ">Replicas", ">Leaders"], rows);
}

/**
 * The links between zones. If there are many, only the worst.
 * @param {Zone[]} zones
 */
export function linkTable(zones) {
  const links = zones.flatMap(({ name, links }) => links.map((link) => ({ from: name, ...link })));
  if (links.length > MOST_LINKS) links.sort((one, other) => Number(other.round_trip_us === null) - Number(one.round_trip_us === null) || Number(other.lag_ms) - Number(one.lag_ms));
  const rows = links.slice(0, MOST_LINKS).map(({ from, zone, round_trip_us, lag_ms }) => ({
    key: `${from} ${zone}`,
    cells: [zoneName(from), zoneName(zone), round_trip_us === null ? badge("bad", "no answer") : duration(round_trip_us / 1000), Number(lag_ms) ? duration(Number(lag_ms)) : "none"],
  }));
  return links.length > 0 && table("Links between zones", ["From", "To", ">Round trip", ">Lag"], rows);
}
