// Shows a hash, list, set, sorted set or stream, a page at a time.

import { call, keyPath } from "../lib/api.js";
import { bytesOf, shortLabel } from "../lib/bytes.js";
import { h, update } from "../lib/dom.js";
import { count, origin, plural, time } from "../lib/format.js";
import { may } from "../lib/session.js";
import { elementEditor } from "./element-editor.js";
import { badge, button, empty, facts, failure, modeBadge, pager, staleNotice, table } from "./widgets.js";

const PAGE_ELEMENTS = 25;
const CELL_BYTES = 500;
/** A stream entry shows this many of its fields. */
const MAX_FIELDS = 50;

/**
 * The type and size of a listed key, or false for a string.
 * @param {Pair} pair
 */
export const typeBadge = (pair) => pair.value_type !== undefined && badge("plain", `${pair.value_type}, ${plural(pair.elements ?? 0, "element")}`);

/**
 * @param {CollectionElement} element
 * @param {"field" | "value" | "member" | "group" | "consumer"} name
 */
const cell = (element, name) => h("span", { class: "key" }, shortLabel(bytesOf(element[name], element[`${name}_base64`]), CELL_BYTES));

/**
 * @param {CollectionElement} element
 * @returns {Child}
 */
function details(element) {
  const { fields = [], kind } = element;
  if (kind === "state") return `${count(element.entries_added ?? 0)} added in all`;
  if (kind === "group") return cell(element, "group");
  if (kind === "consumer") return [cell(element, "consumer"), " in ", cell(element, "group")];
  if (kind === "pending") return [cell(element, "consumer"), " in ", cell(element, "group"), `, delivered ${plural(element.deliveries ?? 0, "time")}`];
  return [
    fields.slice(0, MAX_FIELDS).map((it) => h("div", {}, cell(it, "field"), " = ", cell(it, "value"))),
    fields.length > MAX_FIELDS && `and ${count(fields.length - MAX_FIELDS)} more`,
  ];
}

/** @type {Record<string, [string[], (element: CollectionElement) => Child[]]>} the columns and the cells of each type */
const LAYOUTS = {
  hash: [["Field", "Value"], (it) => [cell(it, "field"), [cell(it, "value"), it.expires_at_ms && h("div", { class: "muted" }, `expires ${time(it.expires_at_ms)}`)]]],
  list: [["Value"], (it) => [cell(it, "value")]],
  set: [["Member"], (it) => [cell(it, "member")]],
  zset: [["Member", ">Score"], (it) => [cell(it, "member"), it.score]],
  stream: [["Kind", "Id", "Details"], (it) => [it.kind, it.id ?? it.last_id ?? it.last_delivered_id, details(it)]],
};

export class CollectionView {
  view = h("div", { class: "stack" });
  /** @type {string[]} the start of each page after the first, up to the shown one */
  #cursors = [];
  #type = "";
  #turn = 0;

  /**
   * @param {string} namespace
   * @param {Bytes} key
   * @param {(message: Child) => Promise<unknown>} onchange is called after the user has tried a change
   */
  constructor(namespace, key, onchange) {
    this.onchange = onchange;
    this.namespace = namespace;
    this.key = key;
  }

  /**
   * Reads the current page.
   * @param {string} consistency
   * @param {string} type if the key's type has changed, the first page is shown
   */
  async load(consistency, type = this.#type) {
    if (type !== this.#type) [this.#type, this.#cursors] = [type, []];
    const [turn, cursors] = [++this.#turn, this.#cursors];
    /** @param {typeof cursors} to */
    const go = (to) => () => {
      this.#cursors = to;
      void this.load(consistency);
    };
    const path = `${keyPath(this.namespace, this.key, "collections")}?limit=${PAGE_ELEMENTS}&consistency=${consistency}&cursor=${cursors.at(-1) ?? ""}`;
    /** @type {CollectionPage | Node} */
    const page = await call(path).catch((error) => failure(error, button("Retry", go([]))));
    if (turn !== this.#turn) return;
    if (page instanceof Node) return update(this.view, page);
    const [columns, cells] = LAYOUTS[page.type];
    const [editor, first, mayWrite] = [elementEditor(this, page), Number(page.first_index ?? 0), may("write", this.namespace, this.key)];
    const mayEdit = mayWrite && (page.receipt.mode === "strong" || !["list", "stream"].includes(page.type));
    const rows = page.elements.map((element, index) => ({ key: index, cells: [...cells(element), ...(mayEdit ? [editor.actions(element, first + index)] : [])] }));
    const expires = Number(page.expires_at_ms) ? time(page.expires_at_ms) : "never";
    update(this.view,
      staleNotice("This key", Number(page.receipt.staleness_bound_ms)),
      facts([["Type", page.type], ["Elements", count(page.count)], ["Version", page.version], ["Written", origin(page.version)], ["Expires", expires], ["Mode", modeBadge(page.receipt.mode)]]),
      rows.length ? table("Elements", mayEdit ? [...columns, "Actions"] : columns, rows) : empty("There are no more elements."),
      (cursors.length > 0 || page.next_cursor !== null) &&
        pager(`Page ${cursors.length + 1}`, cursors.length > 0 && go(cursors.slice(0, -1)), page.next_cursor !== null && go([...cursors, page.next_cursor])),
      mayWrite && h("div", { class: "row" }, mayEdit && editor.add, editor.remove),
      !mayEdit && h("p", { class: "muted" }, `Read-only: editing needs ${mayWrite ? "a strong namespace" : `the grant write:${this.namespace}`}.`));
  }
}
