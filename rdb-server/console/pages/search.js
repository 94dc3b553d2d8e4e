// Finds a namespace's keys by pattern and type, or its largest ones. The URL holds the search.

import { call } from "../lib/api.js";
import { fromText, keyOf, shortLabel, toUrl } from "../lib/bytes.js";
import { h, update } from "../lib/dom.js";
import { count, plural, size, time } from "../lib/format.js";
import { prefixes } from "../lib/session.js";
import { choice } from "../parts/form.js";
import { button, card, empty, failure, namespaceHeader, table } from "../parts/widgets.js";

const ROWS = 50;
const TYPES = ["string", "hash", "list", "set", "zset", "stream"];

/** @param {string} namespace */
export function searchPage(namespace) {
  const query = new URLSearchParams(location.search);
  const readable = (prefixes("read", namespace).sort()[0] ?? "").replace(/[*?[\\]/g, "\\$&");
  const pattern = h("input", { type: "search", value: query.get("pattern") ?? `${readable}*`, spellcheck: "false", autocapitalize: "off" });
  const type = choice([["", "any"], ...TYPES.map((it) => /** @type {[string, string]} */ ([it, it]))], query.get("type") ?? "");
  const isBySize = h("input", { type: "checkbox", checked: query.has("largest") });
  const results = h("div", { class: "stack" }, empty("In a pattern, * matches any text, ? one byte, and [abc] one of these."));
  /** The latest search. An earlier one stops at its next page. */
  let current = begin("");

  /** @param {string | null} next */
  function begin(next) {
    return { next, matches: /** @type {SearchPage["matches"]} */ ([]), examined: 0, wanted: ROWS, isBySize: isBySize.checked, isRunning: false };
  }

  /** @param {Event} [event] */
  function start(event) {
    event?.preventDefault();
    const search = `?pattern=${toUrl(fromText(pattern.value || "*"))}${type.value && `&type=${type.value}`}${isBySize.checked ? `&largest=${ROWS}` : ""}`;
    history.replaceState(null, "", search);
    void run(begin(`/v1/search/${namespace}${search}`));
  }

  /** @param {typeof current} from */
  async function run(from) {
    const search = (current = { ...from, isRunning: true });
    let problem = null;
    try {
      while (search === current && search.next && (search.isBySize || search.matches.length < search.wanted)) {
        draw();
        /** @type {SearchPage} */
        const page = await call(search.next);
        const all = [...search.matches, ...page.matches];
        search.matches = search.isBySize ? all.sort((one, other) => Number(other.bytes) - Number(one.bytes)).slice(0, ROWS) : all;
        [search.next, search.examined] = [page.next, search.examined + Number(page.examined)];
      }
    } catch (error) {
      problem = failure(error);
    }
    if (search === current) stop(problem);
  }

  /** @param {Child} problem */
  function stop(problem = null) {
    current = { ...current, isRunning: false };
    draw(problem);
  }

  /** @param {Child} problem */
  function draw(problem = null) {
    const { matches, wanted, next, examined, isRunning } = current;
    const rows = matches.slice(0, wanted).map(({ entry, bytes }) => {
      const key = toUrl(keyOf(entry));
      const link = h("a", { class: "key", href: `/ui/namespaces/${namespace}/keys?key=${key}` }, shortLabel(keyOf(entry), 200));
      const expires = Number(entry.expires_at_ms) ? time(entry.expires_at_ms) : "never";
      return { key, cells: [link, entry.value_type ?? "string", entry.elements && count(entry.elements), `${entry.value_type ? "about " : ""}${size(bytes)}`, expires] };
    });
    const more = () => run({ ...current, wanted: rows.length + ROWS });
    update(results,
      h("div", { class: "row" },
        h("span", { class: "muted" }, `Examined ${plural(examined, "key")}${next ? " so far" : ""}.`),
        isRunning ? button("Stop", () => stop()) : (next !== null || matches.length > wanted) && button("Continue", more)),
      problem,
      rows.length ? table("Matches", ["Key", "Type", ">Elements", ">Size", ">Expires"], rows) : !next && empty("No key matches. To find text anywhere in a key, put * before and after it."));
  }

  if (query.has("pattern")) start();
  return [
    namespaceHeader(namespace),
    h("form", { class: "row", onsubmit: start },
      h("label", { class: "row" }, "Pattern", pattern),
      h("label", { class: "row" }, "Type", type),
      h("label", { class: "row" }, isBySize, `Only the ${ROWS} largest`),
      h("button", { class: "primary" }, "Search")),
    card("Results", results),
  ];
}
