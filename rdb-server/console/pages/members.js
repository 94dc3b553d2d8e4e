// The members: role, version, CPU, memory, disk, the progress of a join or removal, and the last backup.

import { call } from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { duration, size, time } from "../lib/format.js";
import { mayMonitor } from "../lib/session.js";
import { StoreHistory } from "../parts/history.js";
import { META_REGION } from "../parts/placement.js";
import { resourceCells, resourceCharts } from "../parts/resources.js";
import { badge, card, empty, meter, notice, poll, prose, table } from "../parts/widgets.js";

export function membersPage() {
  const title = h("h1", {}, "Members");
  if (!mayMonitor()) return [title, notice("plain", prose("This page needs a token with the grant `monitor`. Sign out to use another token."))];
  const [list, charts, changes, backup] = [h("div", { class: "stack" }), h("div", { class: "columns" }), h("div", { class: "stack" }), h("div")];
  const history = new StoreHistory((moments, stores) => update(charts, resourceCharts(moments, stores)));
  let pauseMs = 1000;
  const banner = poll(() => pauseMs, [list, charts, changes, backup], async () => {
    /** @type {[{ members: Member[] }, Status]} */
    const [{ members }, status] = await Promise.all([call("/v1/members"), call("/v1/status")]);
    const samples = history.add(status.stores);
    const columns = ["Store", "Address", "State", "Role", "Version", ">Uptime", ">CPU", "Memory", ">Database", "Disk", ...(isPlaced(status) ? ["Zone", ">Replicas", ">Leaders"] : [])];
    pauseMs = Math.max(1000, 100 * status.stores.length);
    update(list,
      table("Member list", columns, members.map((member) => memberRow(member, status, samples.get(member.store_id)))),
      status.regions.some((region) => !region.quorum && region.region_id === META_REGION) && notice("plain", `Store ${status.answered_by} has no quorum, so this list is its last known copy.`));
    update(changes, changesView(members));
    update(backup, Number(status.last_backup_ms)
      ? h("p", {}, "The last full backup was taken on ", h("b", {}, time(status.last_backup_ms)), ".")
      : empty(prose("No full backup has been taken. Run `flaredb backup create FILE`.")));
  });
  return [title, banner, card("Stores", list), card("CPU and memory", history.controls, charts), h("div", { class: "columns" }, card("Membership changes", changes), card("Backup", backup))];
}

/** @param {Status} status */
const isPlaced = ({ regions, stores }) => regions.length > 2 || stores.some((store) => store.zone);

/**
 * @param {Member} member
 * @param {Status} status
 * @param {Sample | undefined} sample
 */
function memberRow(member, status, sample) {
  const { stores, regions } = status;
  const { store_id, address, state, reachable } = member;
  const store = stores.find((it) => it.store_id === store_id);
  const isRemoved = state === "removed";
  const leads = regions.some((region) => region.leader === store_id);
  const url = reachable && consoleUrl(member);
  return {
    key: store_id,
    cells: [
      url ? h("a", { href: url, title: "Open this store's console" }, `Store ${store_id}`) : `Store ${store_id}`,
      address,
      [
        (reachable || state !== "up") && badge(isRemoved ? "plain" : state === "up" ? "good" : "warn", state),
        !reachable && !isRemoved && [" ", badge("bad", "unreachable")],
      ],
      isRemoved ? "–" : `${member.non_voting ? "non-voting" : "voter"}${leads ? ", leader" : ""}${status.redis_primary?.store_id === store_id ? ", Redis primary" : ""}`,
      member.version || "–",
      store?.uptime_ms ? duration(store.uptime_ms) : "–",
      ...resourceCells(store, sample),
      store?.database_bytes ? size(store.database_bytes) : "–",
      store && Number(store.disk_total_bytes) ? disk(store) : "–",
      ...(isPlaced(status) ? [store?.zone || "–", store?.regions ?? "–", store?.leaders ?? "–"] : []),
    ],
  };
}

/**
 * A store reports the address that it listens on, which may be a wildcard. Its advertised host is the better name.
 * @param {Member} member
 */
function consoleUrl({ address, http_address }) {
  const [host, port] = [/^([\w.-]+|\[[\da-f:.]+\]):\d+$/i.exec(address)?.[1], /:(\d+)$/.exec(http_address)?.[1]];
  return host && port && `${location.protocol}//${host}:${port}/ui/`;
}

/** @param {Store} store */
function disk(store) {
  const [free, total] = [Number(store.disk_free_bytes), Number(store.disk_total_bytes)];
  return [`${size(free)} free of ${size(total)} `, store.disk_full && badge("bad", "full"), meter(`Disk use of store ${store.store_id}`, total - free, total)];
}

/** @param {Member[]} members */
function changesView(members) {
  const changing = members.filter(({ state, pending }) => state === "joining" || state === "leaving" || pending.length > 0);
  if (changing.length === 0) return empty(prose("None in progress. Add a store with `rdb-server --join`, or remove one with `flaredb member remove ID`."));
  return changing.map(({ store_id, state, pending }) =>
    h("div", { "data-key": store_id },
      h("h3", {}, `Store ${store_id} is ${state === "up" ? "changing its role" : state}`),
      h("ul", {}, pending.map((text) => h("li", {}, prose(text))))));
}
