// The overview: the verdict, the stores, the traffic and the namespaces.

import { call } from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { count, duration, plural, size, stores } from "../lib/format.js";
import { mayMonitor } from "../lib/session.js";
import { topology } from "../parts/topology.js";
import { Traffic } from "../parts/traffic.js";
import { badge, card, empty, modeBadge, notice, pager, poll, prose, table } from "../parts/widgets.js";

/** A store waits 1 s for an unreachable one, so a partition shows within 1.5 s. */
const PAUSE_MS = 500;
const PAGE_ROWS = 25;

/** @typedef {{ name: string, cells: Child[], isUrgent?: boolean }} Row */

export function overviewPage() {
  return [h("h1", {}, "Overview"), mayMonitor() ? clusterOverview() : ownNamespaces()];
}

function clusterOverview() {
  const [verdict, diagram, charts] = [h("div"), h("div", { class: "fill" }), h("div", { class: "stack" })];
  const namespaces = namespaceTable(["Namespace", "Mode", ">Keys", ">Size", ">Lag", ">Conflicts", "Mismatches"]);
  const traffic = new Traffic();
  const banner = poll(PAUSE_MS, [verdict, diagram, charts, namespaces.view], async () => {
    /** @type {Status} */
    const status = await call("/v1/status");
    update(verdict, verdictView(status));
    update(diagram, topology(status));
    update(charts, traffic.add(status.stores));
    namespaces.set(status.namespaces.map((namespace) => namespaceRow(namespace, status)));
  });
  return [banner, verdict, h("div", { class: "columns" }, card("Stores", diagram), card("Requests", charts)), namespaces.card];
}

function ownNamespaces() {
  const namespaces = namespaceTable(["Namespace", "Mode", ">Keys", ">Size"]);
  const banner = poll(2000, [namespaces.view], async () => {
    /** @type {{ namespaces: Namespace[] }} */
    const list = await call("/v1/namespaces");
    namespaces.set(list.namespaces.map(({ name, mode, keys, bytes }) => ({ name, cells: [modeBadge(mode), count(keys), size(bytes)] })));
  });
  return [banner, notice("plain", prose("Cluster health needs a token with the grant `monitor`. These are the namespaces that your token can see.")), namespaces.card];
}

/** @param {Status} status */
function verdictView({ verdict, findings, notes, stores: all, regions, answered_by, cluster_id }) {
  const tone = { healthy: "good", degraded: "warn", "no quorum": "bad", "no space": "bad" }[verdict];
  const missing = all.filter((store) => !store.reachable).map((store) => store.store_id);
  const hasQuorum = regions.every((region) => region.replicas.some((replica) => replica.store_id === answered_by && replica.quorum) && region.quorum);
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
 * @returns {Row}
 */
function namespaceRow({ name, mode, keys, bytes, conflicts, replicas, max_lag_ms, mismatched_stores }, { switches }) {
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
      [modeBadge(mode), target && [" ", badge("warn", `switching to ${target}`)]],
      count(keys),
      size(bytes),
      replicas ? (isLate ? badge("warn", lag) : lag) : "–",
      Number(conflicts) ? h("a", { href: `/ui/namespaces/${name}/conflicts` }, plural(conflicts, "conflict")) : "none",
      isMismatched ? badge("warn", stores(mismatched_stores)) : "none",
    ],
  };
}

/**
 * A table with a filter and pages. Namespaces that need attention come first.
 * @param {string[]} columns
 */
function namespaceTable(columns) {
  /** @type {Row[]} */
  let rows = [];
  let page = 0;
  const view = h("div");
  const filter = h("input", { type: "search", id: "namespaces", spellcheck: "false", oninput: () => draw(0) });
  /** @param {number} wanted the page */
  const draw = (wanted) => {
    const found = rows.filter(({ name }) => name.includes(filter.value.trim().toLowerCase()));
    page = Math.max(Math.min(wanted, Math.ceil(found.length / PAGE_ROWS) - 1), 0);
    const [first, last] = [page * PAGE_ROWS, Math.min((page + 1) * PAGE_ROWS, found.length)];
    const shown = found.slice(first, last).map(({ name, cells }) => ({ key: name, cells: [h("a", { href: `/ui/namespaces/${name}` }, name), ...cells] }));
    if (found.length === 0) {
      return update(view, empty(rows.length ? "No namespace matches. Clear the filter to see all." : prose("There are no namespaces to show. Create one with `flaredb ns create NAME`.")));
    }
    update(view, table("Namespace list", columns, shown),
      found.length > PAGE_ROWS && pager(`${count(first + 1)} to ${count(last)} of ${count(found.length)}`, page > 0 && (() => draw(page - 1)), last < found.length && (() => draw(page + 1))));
  };
  return {
    view,
    card: h("section", { class: "card", "aria-label": "Namespaces" },
      h("div", { class: "row" }, h("h2", { class: "grow" }, "Namespaces"), h("label", { class: "row" }, "Filter", filter)), view),
    /** @param {Row[]} all */
    set(all) {
      rows = all.sort((one, other) => Number(other.isUrgent ?? 0) - Number(one.isUrgent ?? 0) || (one.name < other.name ? -1 : 1));
      draw(page);
    },
  };
}
