// The Redis connections of all stores. Those that have sent most commands come first.

import { call } from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { count, duration, plural, size } from "../lib/format.js";
import { mayMonitor } from "../lib/session.js";
import { listCard } from "../parts/list-card.js";
import { badge, missingNotices, notice, poll, prose } from "../parts/widgets.js";

/** By their flags in CLIENT LIST. */
const STATES = { b: "blocked", P: "subscribed", x: "in a transaction" };

export function clientsPage() {
  const title = h("h1", {}, "Clients");
  if (!mayMonitor()) return [title, notice("plain", prose("This page needs a token with the grant `monitor`. Sign out to use another token."))];
  const columns = ["Client", "Store", "User", "Namespace", "Last command", ">Age", ">Idle", ">Commands", ">Received", ">Sent", ">Memory"];
  const list = listCard("Connection", columns, "No Redis client is connected.", false);
  const notices = h("div", { class: "banner" });
  const banner = poll(3000, [list.view], async () => {
    /** @type {{ clients: Record<string, string>[], omitted: number, missing: StoreError[] }} */
    const { clients, omitted, missing } = await call("/v1/clients");
    update(notices, missingNotices("Connections", missing),
      omitted > 0 && notice("plain", prose(`Not shown: ${plural(omitted, "connection")} with fewer commands. \`CLIENT LIST\` shows all.`)));
    list.set(clients.map(clientRow));
  });
  return [title, h("p", { class: "muted" }, "Connections to the Redis ports. gRPC and HTTP connections are not listed."), banner, notices, list.card];
}

/**
 * @param {Record<string, string>} client the fields of CLIENT LIST
 * @param {number} position
 * @returns {NamedRow}
 */
function clientRow(client, position) {
  const { id, addr, store, user, namespace, cmd, flags } = client;
  const names = [client.name, client["lib-name"], client["lib-ver"]].filter(Boolean).join(" ");
  const states = Object.entries(STATES).filter(([flag]) => flags.includes(flag)).map(([, state]) => state);
  return {
    name: [addr, names, `store ${store}`, user, namespace, cmd, ...states, id].join(" ").toLowerCase(),
    position,
    cells: [
      [addr, h("div", { class: "key muted" }, names)],
      store,
      user,
      namespace,
      [cmd === "NULL" ? "–" : cmd, states.map((state) => [" ", badge("plain", state)])],
      ...[client.age, client.idle].map((seconds) => (seconds === "0" ? "0 s" : duration(Number(seconds) * 1000))),
      count(client["tot-cmds"]),
      ...["tot-net-in", "tot-net-out", "tot-mem"].map((field) => size(client[field])),
    ],
  };
}
