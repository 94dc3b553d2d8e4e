// The regions: their stores, their state and their moves.

import { call } from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { count, size } from "../lib/format.js";
import { mayMonitor } from "../lib/session.js";
import { shardTitle } from "../parts/key-ranges.js";
import { listCard } from "../parts/list-card.js";
import { META_REGION, regionSummary, stateBadge } from "../parts/placement.js";
import { notice, poll, prose } from "../parts/widgets.js";

/** The number of namespaces, stores or waits that a cell names. The rest are counted. */
const MOST_NAMED = 3;

export function regionsPage() {
  const title = h("h1", {}, "Regions");
  if (!mayMonitor()) return [title, notice("plain", prose("This page needs a token with the grant `monitor`. Sign out to use another token."))];
  const summary = h("div", { class: "stack" });
  const list = listCard("Region", ["Region", "Namespaces", "State", "Replicas", "Voters", "Leader", ">Keys", ">Size", "Waiting for"], "There are no regions yet.", false);
  const banner = poll(2000, [summary, list.view], async () => {
    /** @type {{ placement: Placement, regions: RegionPlacement[] }} */
    const { placement, regions } = await call("/v1/regions");
    update(summary, regionSummary(regions, placement));
    list.set(regions.map(regionRow));
  });
  return [title, banner, summary, list.card];
}

/**
 * @param {Child[]} items
 * @param {string} separator
 * @returns {Child}
 */
const abbreviated = (items, separator) => [
  items.slice(0, MOST_NAMED).map((item, index) => [index > 0 && separator, item]),
  items.length > MOST_NAMED && ` and ${items.length - MOST_NAMED} more`,
];

/**
 * @param {RegionPlacement} region
 * @returns {NamedRow}
 */
function regionRow({ id, namespaces, state, replicas, voters, leader, keys, bytes, unavailable, pending, range, slots }) {
  const waits = [...unavailable.map((store) => `store ${store} is unavailable`), ...pending];
  return {
    // The list sorts and filters by this text.
    name: [id.padStart(20), ...namespaces, state].join(" "),
    isUrgent: state !== "ok",
    cells: [
      id,
      id === META_REGION ? "(metadata)" : [abbreviated(namespaces.map((name) => h("a", { href: `/ui/namespaces/${name}` }, name)), ", "), range || slots ? ` ${shardTitle({ range, slots })}` : false],
      stateBadge(state),
      replicas,
      voters.join(", "),
      leader ? `Store ${leader}` : "none",
      count(keys),
      size(bytes),
      waits.length > 0 ? h("div", { class: "wrap" }, abbreviated(waits, "; ")) : "–",
    ],
  };
}
