// The cluster's event log, newest first. The filters are in the URL, so a view can be shared.

import { call } from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { plural, time, withZonedTimes } from "../lib/format.js";
import { mayMonitor } from "../lib/session.js";
import { badge, button, card, empty, missingNotices, notice, poll, table } from "../parts/widgets.js";

const PAGE_EVENTS = 200;
const MAX_EVENTS = 10_000;

/**
 * The values and names of each filter's choices.
 * @type {Record<string, Record<string, string>>}
 */
const CHOICES = {
  since: { "": "Any time", "15m": "Last 15 minutes", "1h": "Last hour", "1d": "Last day", "7d": "Last week" },
  kind: {
    "": "All",
    election: "Elections",
    quorum: "Quorum",
    store: "Stores",
    "member,cluster": "Membership",
    namespace: "Namespaces",
    switch: "Switches",
    "backup,restore": "Backups and restores",
    auth: "Tokens",
  },
  severity: { "": "All", warning: "Warnings and errors", error: "Errors" },
};
/** @type {Record<string, Tone>} */
const TONES = { warning: "warn", error: "bad" };

export function eventsPage() {
  const given = new URLSearchParams(location.search);
  const filters = ["since", "kind", "severity", "store", "namespace"].flatMap((name) => (given.get(name) ? [[name, given.get(name) ?? ""]] : []));
  const list = h("div", { class: "stack wide events" });
  let limit = PAGE_EVENTS;

  async function load() {
    const asked = limit;
    /** @type {ClusterEvents} */
    const { events, omitted, missing } = await call(`/v1/events?${new URLSearchParams([...filters, ["limit", String(asked)]])}`);
    if (asked !== limit) return;
    update(list,
      h("div", { class: "stack" }, missingNotices("Events", missing)),
      events.length
        ? table("Event list", ["Time", "Severity", "Kind", "Event"], events.toReversed().map(eventRow))
        : empty(filters.length ? "No events match these filters." : "No events yet."),
      omitted > 0 && h("p", { class: "row muted" }, `Not shown: ${plural(omitted, "older event")}.`, limit < MAX_EVENTS && button("Show more", showMore)));
  }
  /** A failure is left to the next poll, which reports it. */
  function showMore() {
    limit = Math.min(limit * 2, MAX_EVENTS);
    load().catch(() => {});
  }

  return [
    h("h1", {}, "Events"),
    !mayMonitor() && notice("plain", "This token sees only the events of its namespaces."),
    filterForm(given),
    poll(2000, [list], load),
    card("Event log", list),
  ];
}

/** @param {ClusterEvent} event */
function eventRow({ id, time_ms, severity, kind, message }) {
  return { key: id, cells: [time(time_ms), badge(TONES[severity] ?? "plain", severity), kind, withZonedTimes(message)] };
}

/** @param {URLSearchParams} given */
function filterForm(given) {
  /** @param {string} name */
  const select = (name) => {
    const current = given.get(name) ?? "";
    const choices = Object.entries(Object.hasOwn(CHOICES[name], current) ? CHOICES[name] : { ...CHOICES[name], [current]: current });
    return h("select", { name }, choices.map(([value, text]) => h("option", { value, selected: value === current }, text)));
  };
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const fields = [...new FormData(form)].map(([name, value]) => [name, String(value).trim()]);
    location.search = String(new URLSearchParams(fields.filter(([, value]) => value)));
  };
  /** @type {[string, Child][]} */
  const fields = [
    ["Time", select("since")],
    ["Kind", select("kind")],
    ["Severity", select("severity")],
    ["Store", h("input", { name: "store", type: "number", min: 1, max: 1023, value: given.get("store") ?? "" })],
    ["Namespace", h("input", { name: "namespace", size: 12, spellcheck: "false", autocapitalize: "off", value: given.get("namespace") ?? "" })],
  ];
  const form = h("form", { class: "row", onsubmit }, fields.map(([name, field]) => h("label", { class: "row" }, name, field)), h("button", {}, "Filter"));
  return form;
}
