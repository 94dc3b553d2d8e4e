// One namespace: key ranges, lag, modes, policies and quota. Each part is polled on its own, because only some need a quorum.

import { call, failedWith } from "../lib/api.js";
import { h, show, update } from "../lib/dom.js";
import { count, duration, plural, rate, size } from "../lib/format.js";
import { may, mayMonitor } from "../lib/session.js";
import { byStore, Chart } from "../parts/chart.js";
import { confirm } from "../parts/dialog.js";
import { keyRanges } from "../parts/key-ranges.js";
import { switchDialog } from "../parts/switch.js";
import { badge, button, card, facts, failure, meter, modeBadge, namespaceHeader, notice, poll, prose, table } from "../parts/widgets.js";

/** Stores keep no history per namespace, so the chart of the lag starts when the page opens. */
const LAG_WINDOW_MS = 120_000;
const lagChart = new Chart("Behind by", count, 10, byStore(Number));
/** @type {Moment<number>[]} */
let lags = [];

/** @param {string} namespace */
export function namespacePage(namespace) {
  const path = `/v1/namespaces/${namespace}`;
  const [heading, result] = [h("div", { class: "row grow" }), h("div", { class: "banner" })];
  const [lag, modes, policies, quota] = [h("div", { class: "stack" }), h("div", { class: "stack" }), h("div"), h("div")];
  const ranges = h("div", { class: "stack", hidden: true });

  const cancelSwitch = async () => {
    if (!(await confirm("Cancel the switch?", `${namespace} keeps its current mode, unless the switch has already sealed it.`, "Cancel the switch"))) return;
    await call(`${path}/mode`, { method: "DELETE" }).then(() => show(result), (error) => show(result, failure(error)));
  };
  const modeBanner = poll(1000, [modes], async () => {
    /** @type {NamespaceMode} */
    const state = await call(`${path}/mode`);
    const [other, isSwitching] = [state.mode === "strong" ? "eventual" : "strong", state.target !== state.mode];
    const action = isSwitching ? button("Cancel switch…", cancelSwitch) : button(`Switch to ${other}…`, () => switchDialog(namespace, other));
    update(heading, h("span", { class: "grow" }, modeBadge(state.mode), " ", isSwitching && badge("warn", `switching to ${state.target}`)),
      may("admin", namespace) ? action : h("span", { class: "muted" }, `Switching needs the grant admin:${namespace}.`));
    update(modes, modesView(state));
  });
  const lagBanner = poll(1000, [lag], async () => update(lag, lagView(await call(`${path}/replication`))));
  const policyBanner = poll(2000, [policies, quota], async () => {
    /** @type {Namespace} */
    const described = await call(path).catch((error) => {
      throw failedWith(error, "NO_QUORUM") ? new Error("Policies and quota use need a quorum, and this store has none. Check the overview, or use the console of another store.") : error;
    });
    if (described.sharded && ranges.hidden && mayMonitor()) {
      ranges.hidden = false;
      show(ranges, keyRanges(namespace, Boolean(described.slot_shards)));
    }
    update(policies, policiesView(described));
    update(quota, quotaView(described));
  });
  return [
    namespaceHeader(namespace, heading),
    h("div", { class: "banners" }, result, modeBanner, lagBanner, policyBanner),
    ranges,
    card("Replication lag", lag),
    card("Modes", modes),
    h("div", { class: "columns" }, card("Policies", policies), card("Quota", quota)),
  ];
}

/** @param {Replication} replication */
function lagView({ regions }) {
  const all = regions.flatMap((region) => region.replicas);
  const isStrong = regions.every((region) => region.mode === "strong");
  const replicas = [...new Set(all.map((replica) => replica.store_id))].map((id) => {
    const own = all.filter((replica) => replica.store_id === id);
    /** @param {"lag_writes" | "keys" | "conflicts"} field */
    const sum = (field) => own.reduce((total, replica) => total + Number(replica[field]), 0);
    const [name, isUp, silentMs] = [`Store ${id}`, own[0].reachable, Number(own[0].last_contact_ms)];
    const cells = [
      name,
      isUp ? badge("good", "reachable") : badge("bad", silentMs < 0 ? "unreachable" : `unreachable for ${duration(silentMs)}`),
      // In strong mode, the lag counts the entries of the region's Raft log.
      isStrong ? `${count(sum("lag_writes"))} in the Raft log` : plural(sum("lag_writes"), "write"),
      sum("lag_writes") && !isStrong ? duration(Math.max(...own.map((replica) => Number(replica.lag_ms)))) : "–",
      isUp ? count(sum("keys")) : "unknown",
      isUp ? count(sum("conflicts")) : "unknown",
    ];
    return { id, key: name, writes: sum("lag_writes"), cells };
  });
  lags = [...lags.filter(({ at }) => at > Date.now() - LAG_WINDOW_MS), { at: Date.now(), samples: new Map(replicas.map(({ id, writes }) => [id, writes])) }];
  return [
    lagChart.draw(replicas.map(({ key }) => key), lags),
    table("Replicas", ["Replica", "State", ">Behind by", ">Oldest missing", ">Keys", ">Conflicts"], replicas),
    all.some((replica) => !replica.reachable) && notice("plain", "The lag of an unreachable replica comes from its last contact. Writes that only it has accepted are not counted."),
  ];
}

/** @param {NamespaceMode} state */
function modesView({ stores, mismatch, given_up }) {
  const rows = stores.map(({ store_id, declared, applied, epoch, reachable, mismatched_since_ms }) => ({
    key: store_id,
    cells: [
      `Store ${store_id}`,
      declared === "unspecified" ? (reachable ? "not declared" : "unknown") : modeBadge(declared),
      applied === "unspecified" ? "unknown" : modeBadge(applied),
      Number(mismatched_since_ms) ? badge("warn", "mismatch") : reachable ? "none" : "unknown",
      Number(epoch) ? epoch : "–",
    ],
  }));
  return [
    table("Modes by store", ["Store", "Declared", "Applied", "Mismatch", ">Epoch"], rows),
    mismatch !== "" && notice("warn", prose(mismatch)),
    given_up !== "" && notice("warn", prose(given_up)),
  ];
}

/** @param {Namespace} namespace */
const policiesView = ({ policies, replicas, sharded, slot_shards, keyspace_events }) =>
  facts([
    ["Replicas", replicas === "all" ? "on all stores" : replicas],
    ["Sharded", slot_shards ? `by slot, into ${slot_shards} shards` : sharded ? "yes" : "no"],
    ["Durability", policies.durability],
    ["Atomics while eventual", policies.atomics],
    ["Reads while strong", policies.reads],
    ["Staleness bound while strong", Number(policies.max_staleness_ms) ? duration(policies.max_staleness_ms) : "off"],
    ["Unreplicated bound while eventual", Number(policies.max_unreplicated_ms) ? duration(policies.max_unreplicated_ms) : "off"],
    ["Protected from flush and deletion", policies.protect ? "yes" : "no"],
    ["Lag objective", Number(policies.max_lag_ms) ? duration(policies.max_lag_ms) : "none"],
    ["Default time to live", Number(policies.ttl_ms) ? duration(policies.ttl_ms) : "none"],
    ["Conflict log", Number(policies.conflict_log_bytes) ? size(policies.conflict_log_bytes) : "default size"],
    ["Keyspace notifications", keyspace_events ?? "none"],
  ]);

/** @param {Namespace} namespace */
function quotaView({ name, keys, bytes, missing_regions, quota }) {
  /**
   * @param {string} title
   * @param {string} used
   * @param {string} limit
   * @param {(value: string) => string} format
   * @returns {[string, Child]}
   */
  const usage = (title, used, limit, format) =>
    [title, Number(limit) ? [`${format(used)} of ${format(limit)}`, meter(`${title} quota used`, Number(used), Number(limit))] : `${format(used)}, no limit`];
  return [
    missing_regions > 0 && notice("plain", `These counts leave out ${plural(missing_regions, "region")} that did not respond.`),
    facts([
      usage("Keys", keys, quota.max_keys, count),
      usage("Size", bytes, quota.max_bytes, size),
      ["Rate", Number(quota.max_rate) ? `at most ${rate(Number(quota.max_rate))} on each store` : "no limit"],
      ["Eviction", quota.evict],
    ]),
    h("p", { class: "muted hint" }, prose(`Change policies and limits with \`flaredb ns update ${name}\`.`)),
  ];
}
