// Small pieces that several pages use, and the polling loop that feeds them.

import { ApiError, failedWith, sleep, visible } from "../lib/api.js";
import { fromQuery, fromText, label, toText } from "../lib/bytes.js";
import { h, show, update } from "../lib/dom.js";
import { clock, duration, withZonedTimes } from "../lib/format.js";
import { may, prefixes } from "../lib/session.js";

/** A poll that takes longer leaves the page outdated enough to say so. */
const SLOW_MS = 3000;
/** Connected replicas confirm each other's writes several times a second. */
const STALE_MS = 3000;

/**
 * @param {Tone} tone
 * @param {string} text
 */
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);

/** @param {string} mode */
export const modeBadge = (mode) => badge(mode === "strong" || mode === "eventual" ? mode : "plain", mode);

/**
 * Text from the store, with its `commands` in code font and its times in the chosen zone.
 * @param {string} text
 */
export const prose = (text) =>
  text.replace(/^[a-z]+\b(?![_.:])/, (word) => word[0].toUpperCase() + word.slice(1)).split("`").map((part, index) => (index % 2 ? h("code", {}, part) : withZonedTimes(part)));

/**
 * @param {Tone} tone
 * @param {Child[]} children
 */
export const notice = (tone, ...children) => h("p", { class: `notice ${tone}`, role: tone === "bad" ? "alert" : "status" }, children);

/**
 * @param {unknown} error
 * @param {Child[]} more
 */
export function failure(error, ...more) {
  const text = error instanceof Error ? error.message : String(error);
  const isUnknown = error instanceof ApiError && error.problem.outcome === "unknown";
  return notice("bad", prose(text.replace(/\.?$/, ". ")), isUnknown && "The change may have been applied: check before you retry. ", more);
}

/**
 * Warns that a read may have missed writes, if its staleness bound is high.
 * @param {string} subject
 * @param {number} boundMs the largest 64-bit number means unknown
 * @param {Child[]} more
 */
export function staleNotice(subject, boundMs, ...more) {
  if (boundMs < STALE_MS) return false;
  const period = Number.isSafeInteger(boundMs) ? `for ${duration(boundMs)}` : "since it started";
  return notice("warn", h("b", {}, `${subject} may be stale. `), `This store has not caught up with the other stores ${period}. `, more);
}

/**
 * Names the stores that did not contribute to a response.
 * @param {string} subject
 * @param {StoreError[]} missing
 */
export const missingNotices = (subject, missing) =>
  missing.map(({ store_id, error }) => notice("warn", `${subject} of store ${store_id} may be missing: ${error}.`));

/** @param {Child[]} children */
export const empty = (...children) => h("p", { class: "empty" }, children);

export const loading = () => empty("Loading…");

/**
 * @param {string} title
 * @param {Child[]} children
 */
export const card = (title, ...children) => h("section", { class: "card", "aria-label": title }, h("h2", {}, title), children);

/**
 * @param {string} text
 * @param {(event: Event) => unknown} onclick
 * @param {Attributes} attributes
 */
export const button = (text, onclick, attributes = {}) => h("button", { type: "button", onclick, ...attributes }, text);

/**
 * A table that scrolls sideways in a narrow window. The first cell of a row is its header.
 * @param {string} name
 * @param {string[]} columns a leading `>` aligns a column to the right
 * @param {{ key: string | number, cells: Child[], current?: boolean }[]} rows
 */
export function table(name, columns, rows) {
  /** @param {number} index */
  const align = (index) => (columns[index].startsWith(">") ? "number" : undefined);
  const head = columns.map((column, index) => h("th", { scope: "col", class: align(index) }, column.replace(/^>/, "")));
  const body = rows.map(({ key, cells, current }) =>
    h("tr", { "data-key": key, class: current && "current" },
      cells.map((cell, index) => (index ? h("td", { class: align(index) }, cell) : h("th", { scope: "row" }, cell)))));
  return h("div", { class: "scroll", tabindex: 0, role: "group", "aria-label": name },
    h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)));
}

/** @param {[string, Child][]} pairs */
export const facts = (pairs) => h("dl", { class: "facts" }, pairs.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));

/**
 * @param {string} name
 * @param {number} used
 * @param {number} limit
 */
export const meter = (name, used, limit) =>
  h("meter", { "aria-label": name, value: used / limit, low: 0.9, high: 0.97, optimum: 0 });

/**
 * Buttons for the previous and the next page. They keep the focus when they become unavailable.
 * @param {string} position
 * @param {(() => unknown) | false} previous
 * @param {(() => unknown) | false} next
 */
export const pager = (position, previous, next) =>
  h("div", { class: "row pager" }, h("span", { class: "muted grow" }, position),
    button("Previous", () => previous && previous(), { "aria-disabled": String(!previous) }),
    button("Next", () => next && next(), { "aria-disabled": String(!next) }));

/**
 * The heading and tabs of a namespace's pages.
 * @param {string} namespace
 * @param {Child[]} more
 */
export function namespaceHeader(namespace, ...more) {
  const tabs = [["Summary", ""], ["Keys", "/keys"], ["Search", "/search"], ["Conflicts", "/conflicts"]].map(([name, tail]) => {
    const href = `/ui/namespaces/${namespace}${tail}`;
    return h("a", { href, "aria-current": href === location.pathname.replace(/\/$/, "") && "page" }, name);
  });
  return h("div", {},
    h("p", { class: "muted crumb" }, h("a", { href: "/ui/#namespaces" }, "Namespaces"), " /"),
    h("div", { class: "row" }, h("h1", {}, namespace), more),
    h("nav", { class: "tabs", "aria-label": "Namespace" }, tabs));
}

/**
 * A form for the key prefix. It starts with the prefix in the URL, or else with one that the token may read.
 * @param {string} namespace
 * @param {(prefix: Bytes) => unknown} onchange
 * @param {Child[]} more
 */
export function prefixForm(namespace, onchange, ...more) {
  const given = fromQuery("prefix");
  const prefix = given.length || may("read", namespace) ? given : fromText(prefixes("read", namespace)[0] ?? "");
  const input = h("input", { type: "search", spellcheck: "false", autocapitalize: "off" });
  /** @param {Bytes} bytes */
  const set = (bytes) => (input.value = toText(bytes) ?? label(bytes));
  set(prefix);
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    onchange(fromText(input.value));
  };
  const form = h("form", { class: "row", onsubmit }, h("label", { class: "row grow" }, "Key prefix", input), h("button", {}, "Filter"), more);
  return { prefix, form, set };
}

/**
 * Calls `load` repeatedly while the tab is visible. Returns a banner, which reports failures and the age of what is shown.
 * @param {number | (() => number)} pauseMs between a response and the next request
 * @param {Element[]} views they show that they are loading until `load` fills them, and are marked while they are stale
 * @param {() => Promise<unknown>} load
 */
export function poll(pauseMs, views, load) {
  const banner = h("div", { class: "banner" });
  let loadedAt = 0;
  /** @param {unknown} error */
  const report = (error) => {
    const advice = failedWith(error, "PERMISSION_DENIED") ? "Sign out to use another token." : "Retrying…";
    update(banner, error !== null && failure(error, loadedAt > 0 && `The data shown is stale, from ${clock(loadedAt)}. `, advice));
    for (const view of views) {
      view.classList.toggle("stale", error !== null && loadedAt > 0);
      if (error !== null && !loadedAt) update(view, empty("Not available."));
    }
  };
  for (const view of views) show(view, loading());
  void (async () => {
    for (;;) {
      const slow = setTimeout(report, SLOW_MS, "The store is slow to respond");
      const error = await load().then(() => null, (error) => error);
      clearTimeout(slow);
      if (error === null) loadedAt = Date.now();
      report(error);
      if (failedWith(error, "UNAUTHENTICATED")) return;
      // Each denial is written to the audit log.
      await sleep(failedWith(error, "PERMISSION_DENIED") ? 60_000 : typeof pauseMs === "number" ? pauseMs : pauseMs());
      await visible();
    }
  })();
  return banner;
}
