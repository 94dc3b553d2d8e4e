// Browses a namespace's keys by prefix, a page at a time. The URL holds the prefix and the selected key.

import { call, failedWith, sleep } from "../lib/api.js";
import { fromQuery, keyOf, shortLabel, toUrl } from "../lib/bytes.js";
import { h, update } from "../lib/dom.js";
import { time } from "../lib/format.js";
import { prefixes } from "../lib/session.js";
import { typeBadge } from "../parts/collection.js";
import { Feed } from "../parts/feed.js";
import { KeyEditor } from "../parts/key-editor.js";
import { button, card, empty, failure, loading, namespaceHeader, notice, pager, prefixForm, staleNotice, table } from "../parts/widgets.js";

const PAGE_KEYS = 25;
const LABEL_BYTES = 200;
/** Changes that arrive within this time share one refresh. */
const REFRESH_MS = 300;

/** @param {string} namespace */
export function keysPage(namespace) {
  const list = h("div", { class: "stack" }, loading());
  const follows = h("input", { type: "checkbox", onchange: toggleFeed });
  const editor = new KeyEditor(namespace, (key) => {
    selected = key;
    void load();
  });
  const feed = new Feed(namespace, refreshSoon);
  const create = async () => (await editor.mayLeave()) && editor.edit(null);
  const filter = prefixForm(namespace, setPrefix,
    h("label", { class: "row" }, follows, "Follow changes"),
    prefixes("write", namespace).length > 0 && button("New key", create, { class: "primary" }));

  let prefix = filter.prefix;
  let selected = fromQuery("key");
  /** @type {Bytes[]} the last key of each earlier page */
  let cursors = [];
  let turn = 0;
  let [isRefreshing, isListOutdated, isKeyOutdated, wasStale] = [false, false, false, false];

  function toggleFeed() {
    if (follows.checked) void feed.follow(prefix);
    else feed.stop();
  }

  /** @param {Bytes} bytes */
  function setPrefix(bytes) {
    [prefix, cursors] = [bytes, []];
    toggleFeed();
    void load();
  }

  /** @param {Bytes[] | null} keys */
  async function refreshSoon(keys) {
    const id = toUrl(selected);
    isListOutdated = true;
    isKeyOutdated ||= id !== "" && (wasStale || (keys?.some((key) => toUrl(key) === id) ?? true));
    if (isRefreshing) return;
    for (isRefreshing = true; isListOutdated; await sleep(REFRESH_MS)) {
      const reopens = isKeyOutdated && !editor.isEditing;
      isListOutdated = isKeyOutdated = false;
      await Promise.all([load(), reopens && editor.refresh(selected)]);
    }
    isRefreshing = false;
  }

  /** @param {Bytes} key */
  const address = (key) => `?prefix=${toUrl(prefix)}${key.length ? `&key=${toUrl(key)}` : ""}`;

  async function load() {
    const mine = ++turn;
    const after = cursors.length ? `&after=${toUrl(cursors[cursors.length - 1])}` : "";
    if (location.search !== address(selected)) history.replaceState(null, "", address(selected));
    try {
      /** @type {Listing} */
      const listing = await call(`/v1/kv/${namespace}?keys_only=true&limit=${PAGE_KEYS}&consistency=${editor.consistency}&prefix=${toUrl(prefix)}${after}`);
      if (mine === turn) draw(listing);
    } catch (error) {
      const stale = failedWith(error, "NO_QUORUM", "DEADLINE_EXCEEDED") && button("Read this store's copy", () => setConsistency("stale"));
      if (mine === turn) update(list, failure(error), h("div", { class: "row" }, button("Retry", load), stale));
    }
  }

  /** @param {string} consistency */
  function setConsistency(consistency) {
    editor.consistency = consistency;
    void refreshSoon(null);
  }

  /** @param {Listing} listing */
  function draw(listing) {
    const rows = listing.entries.map((entry) => {
      const key = keyOf(entry);
      /** @param {Event} event */
      const onclick = async (event) => {
        if (event instanceof MouseEvent && (event.ctrlKey || event.metaKey || event.shiftKey)) return;
        event.preventDefault();
        if (!(await editor.mayLeave())) return;
        selected = key;
        history.replaceState(null, "", address(key));
        draw(listing);
        editor.view.focus();
        await editor.open(key);
      };
      const current = toUrl(key) === toUrl(selected);
      const link = h("a", { class: "key", href: address(key), "aria-current": current && "true", onclick }, shortLabel(key, LABEL_BYTES));
      return { key: toUrl(key), current, cells: [[link, " ", typeBadge(entry)], Number(entry.expires_at_ms) ? time(entry.expires_at_ms) : "never"] };
    });
    /** @param {Bytes[]} to */
    const go = (to) => () => {
      cursors = to;
      void load();
    };
    const last = listing.entries.at(-1);
    const nothing = cursors.length ? "There are no more keys." : prefix.length ? "No key starts with this prefix. Try a shorter one." : "This namespace has no keys yet. Write one to see it here.";
    const stale = editor.consistency === "stale"
      ? notice("warn", "This is the store's own copy, which may be stale. ", button("Read current data", () => setConsistency("default")))
      : staleNotice("This list", Number(listing.receipt.staleness_bound_ms), button("Refresh", () => refreshSoon(null)));
    wasStale = stale !== false;
    update(list,
      stale,
      rows.length ? table("Key list", ["Key", ">Expires"], rows) : empty(nothing),
      (cursors.length > 0 || listing.next !== null) &&
        pager(`Page ${cursors.length + 1}`, cursors.length > 0 && go(cursors.slice(0, -1)), listing.next !== null && last !== undefined && go([...cursors, keyOf(last)])));
  }

  void load();
  if (selected.length) void editor.open(selected);
  return [
    namespaceHeader(namespace),
    filter.form,
    h("div", { class: "columns top-aligned" }, card("Keys", list), h("div", { class: "stack wide" }, card("Selected key", editor.view), card("Live changes", feed.view))),
  ];
}
