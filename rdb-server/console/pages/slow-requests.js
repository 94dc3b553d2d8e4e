// The latest slow requests of all stores, newest first, and where their time went.

import { call } from "../lib/api.js";
import { bytesOf, label } from "../lib/bytes.js";
import { h, update } from "../lib/dom.js";
import { duration, time } from "../lib/format.js";
import { mayMonitor } from "../lib/session.js";
import { listCard } from "../parts/list-card.js";
import { badge, missingNotices, notice, poll, prose } from "../parts/widgets.js";

export function slowRequestsPage() {
  const columns = ["Started", "Store", ">Took", "Request", "Namespace and key", "Phases", "Client"];
  const list = listCard("Request", columns, prose("No request has taken as long as `slowlog.threshold`."), false);
  const notices = h("div", { class: "banner" });
  const banner = poll(3000, [list.view], async () => {
    /** @type {{ requests: SlowRequest[], missing: StoreError[] }} */
    const { requests, missing } = await call("/v1/slowlog");
    update(notices, missingNotices("Requests", missing));
    list.set(requests.map(requestRow));
  });
  return [h("h1", {}, "Slow requests"), !mayMonitor() && notice("plain", "This token sees only its own requests."), banner, notices, list.card];
}

/**
 * @param {SlowRequest} request
 * @param {number} position
 * @returns {NamedRow}
 */
function requestRow(request, position) {
  const { id, store_id, protocol, operation, operations, namespace, result } = request;
  const key = label(bytesOf(request.key, request.key_base64)) + (request.is_key_truncated ? "…" : "");
  const tookMs = Number(request.duration_us) / 1000;
  const phases = Object.entries(request.phases_us).map(([name, us]) => ({ name, ms: Number(us) / 1000 }))
    .filter(({ ms }) => ms >= tookMs / 100).sort((one, other) => other.ms - one.ms).map(({ name, ms }) => `${name} ${duration(ms)}`);
  const caller = [request.client_name, request.token && `token ${request.token}`].filter(Boolean).join(", ");
  return {
    name: [`store ${store_id}`, protocol, operation, result, namespace, key, ...phases, request.client_address, caller, id].join(" ").toLowerCase(),
    position,
    cells: [
      time(request.started_at_ms),
      store_id,
      duration(tookMs),
      [h("div", {}, `${protocol} ${operation}`, operations > 1 && ` +${operations - 1}`), result !== "OK" && badge("bad", result)],
      [namespace, h("div", { class: "key" }, key)],
      phases.map((text) => h("div", {}, text)),
      [request.client_address, h("div", { class: "key muted" }, caller)],
    ],
  };
}
