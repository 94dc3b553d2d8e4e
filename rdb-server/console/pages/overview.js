// The overview: the verdict, the stores, the traffic and the namespaces.

import { call } from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { count, duration, plural, size, stores } from "../lib/format.js";
import { mayCreateNamespaces, mayMonitor } from "../lib/session.js";
import { StoreHistory } from "../parts/history.js";
import { listCard } from "../parts/list-card.js";
import { newNamespaceDialog } from "../parts/new-namespace.js";
import { META_REGION, linkTable, regionSummary, zoneTable } from "../parts/placement.js";
import { topology } from "../parts/topology.js";
import { trafficCharts } from "../parts/traffic.js";
import { badge, button, card, modeBadge, notice, poll, prose, table } from "../parts/widgets.js";

/** A store waits 1 s for an unreachable one, so a partition shows within 1.5 s. */
const PAUSE_MS = 500;
/** Each poll asks every store, so a large cluster is polled less often. */
const PAUSE_PER_STORE_MS = 60;
/** With more stores, the diagram would be unreadable. */
const MOST_DRAWN = 7;

export function overviewPage() {
  return [h("h1", {}, "Overview"), mayMonitor() ? clusterOverview() : ownNamespaces()];
}

function clusterOverview() {
  const [verdict, archives, diagram, charts] = [h("div"), h("div"), h("div", { class: "stack grow" }), h("div", { class: "stack" })];
  const namespaces = namespaceTable(["Namespace", "Mode", ">Keys", ">Size", ">Lag", ">Conflicts", "Mismatches"]);
  const history = new StoreHistory((moments) => update(charts, trafficCharts(moments)));
  let pauseMs = PAUSE_MS;
  const banner = poll(() => pauseMs, [verdict, archives, diagram, charts, namespaces.view], async () => {
    /** @type {Status} */
    const status = await call("/v1/status");
    update(verdict, verdictView(status));
    update(diagram, storesView(status));
    archives.hidden = status.archives.length === 0;
    update(archives, !archives.hidden && archivesCard(status.archives));
    pauseMs = Math.max(PAUSE_MS, PAUSE_PER_STORE_MS * status.stores.length);
    history.add(status.stores);
    namespaces.set(status.namespaces.map((namespace) => namespaceRow(namespace, status)));
  });
  return [banner, verdict, h("div", { class: "columns" }, card("Stores", diagram), card("Requests", history.controls, charts)), namespaces.card, archives];
}

/** @param {Archive[]} archives */
function archivesCard(archives) {
  const rows = archives.map(({ archive, namespace, through_ms, every_ms, lag_ms, behind }) => {
    const lag = Number(through_ms) ? duration(lag_ms) : `no point after ${duration(lag_ms)}`;
    return { key: `${namespace}/${archive}`, cells: [archive, namespace || "all", duration(every_ms), behind ? badge("warn", lag) : lag] };
  });
  return card("Archives", table("Continuous backups", ["Archive", "Namespaces", ">Interval", ">Lag"], rows));
}

/**
 * @param {string} keys
 * @param {number} missing the regions that did not respond
 */
function keyCount(keys, missing) {
  return missing ? [badge("warn", `${plural(missing, "region")} not counted`), " ", count(keys)] : count(keys);
}

function ownNamespaces() {
  const namespaces = namespaceTable(["Namespace", "Mode", ">Keys", ">Size"]);
  const banner = poll(2000, [namespaces.view], async () => {
    /** @type {{ namespaces: Namespace[] }} */
    const list = await call("/v1/namespaces");
    namespaces.set(list.namespaces.map(({ name, mode, keys, bytes, missing_regions }) => ({ name, cells: [namespaceLink(name), modeBadge(mode), keyCount(keys, missing_regions), size(bytes)] })));
  });
  return [banner, notice("plain", prose("Cluster health needs a token with the grant `monitor`. These are the namespaces that your token can see.")), namespaces.card];
}

/** @param {Status} status */
function storesView(status) {
  const { stores: all, regions, placement } = status;
  return [
    all.length <= MOST_DRAWN && h("div", { class: "fill" }, topology(status)),
    (all.length > MOST_DRAWN || all.some((store) => store.zone)) && zoneTable(status),
    linkTable(status.zones),
    h("div", { class: "row" }, regionSummary(regions, placement), h("a", { href: "/ui/regions" }, "List the regions")),
  ];
}

/** @param {Status} status */
function verdictView({ verdict, findings, notes, stores: all, regions, answered_by, cluster_id }) {
  const tone = { healthy: "good", degraded: "warn", "no quorum": "bad", "no space": "bad" }[verdict];
  const missing = all.filter((store) => !store.reachable).map((store) => store.store_id);
  const hasQuorum = regions.filter((region) => region.region_id === META_REGION).every((region) => region.replicas.some((replica) => replica.store_id === answered_by && replica.quorum) && region.quorum);
  const stale = [
    !hasQuorum && `Store ${answered_by} has no quorum, so the namespaces, modes, sizes and members shown are its last known copy. Other stores may still be serving: check their consoles. `,
    missing.length > 0 && `The traffic of ${stores(missing)} is missing, and writes accepted there are not counted in lag and size.`,
  ].filter(Boolean);
  return h("section", { class: `card verdict ${tone}`, "aria-label": "Health" },
    h("div", { class: "row" }, h("h2", { class: "grow", "aria-live": "polite" }, prose(verdict)),
      h("span", { class: "muted" }, `${all.length - missing.length} of ${plural(all.length, "store")} reachable from store ${answered_by}`, cluster_id && ` · cluster ${cluster_id.slice(0, 8)}`)),
    h("ul", {}, findings.map((text) => h("li", {}, prose(text))), notes.map((text) => h("li", { class: "muted" }, prose(text)))),
    stale.length > 0 && notice("plain", h("b", {}, "Stale data. "), stale));
}

/**
 * @param {NamespaceStatus} namespace
 * @param {Status} status
 * @returns {NamedRow}
 */
function namespaceRow({ name, mode, keys, bytes, missing_regions, conflicts, replicas, max_lag_ms, mismatched_stores }, { switches }) {
  const target = switches.find((it) => it.namespace === name)?.to;
  /** @param {"lag_writes" | "lag_ms"} field */
  const worst = (field) => Math.max(0, ...(replicas ?? []).map((replica) => Number(replica[field])));
  const isLate = Number(max_lag_ms) > 0 && worst("lag_ms") > Number(max_lag_ms);
  const lag = worst("lag_writes") ? `${plural(worst("lag_writes"), "write")}, ${duration(worst("lag_ms"))}` : "none";
  const isMismatched = !target && mismatched_stores.length > 0;
  return {
    name,
    isUrgent: Boolean(target) || isLate || isMismatched || Number(conflicts) > 0,
    cells: [
      namespaceLink(name),
      [modeBadge(mode), target && [" ", badge("warn", `switching to ${target}`)]],
      keyCount(keys, missing_regions),
      size(bytes),
      replicas ? (isLate ? badge("warn", lag) : lag) : "–",
      Number(conflicts) ? h("a", { href: `/ui/namespaces/${name}/conflicts` }, plural(conflicts, "conflict")) : "none",
      isMismatched ? badge("warn", stores(mismatched_stores)) : "none",
    ],
  };
}

/** @param {string} name */
const namespaceLink = (name) => h("a", { href: `/ui/namespaces/${name}` }, name);

/** @param {string[]} columns */
const namespaceTable = (columns) =>
  listCard("Namespace", columns, "There are no namespaces to show.", mayCreateNamespaces() && button("New namespace", newNamespaceDialog, { class: "primary" }));
