// A card with a table of named things, a filter and pages. Rows that need attention come first.

import { h, update } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { empty, pager, table } from "./widgets.js";

const PAGE_ROWS = 25;

/**
 * @param {string} noun capitalized, in the singular
 * @param {string[]} columns
 * @param {Child} nothing shown while there are no rows
 * @param {Child} action
 */
export function listCard(noun, columns, nothing, action) {
  /** @type {NamedRow[]} */
  let rows = [];
  let page = 0;
  const view = h("div");
  const filter = h("input", { type: "search", id: `${noun.toLowerCase().replace(" ", "-")}s`, spellcheck: "false", oninput: () => draw(0) });
  /** @param {number} wanted the page */
  const draw = (wanted) => {
    const found = rows.filter(({ name }) => name.includes(filter.value.trim().toLowerCase()));
    page = Math.max(Math.min(wanted, Math.ceil(found.length / PAGE_ROWS) - 1), 0);
    const [first, last] = [page * PAGE_ROWS, Math.min((page + 1) * PAGE_ROWS, found.length)];
    if (found.length === 0) return update(view, empty(rows.length ? `No ${noun.toLowerCase()} matches. Clear the filter to see all.` : nothing));
    update(view, table(`${noun} list`, columns, found.slice(first, last).map(({ name, cells }) => ({ key: name, cells }))),
      found.length > PAGE_ROWS && pager(`${count(first + 1)} to ${count(last)} of ${count(found.length)}`, page > 0 && (() => draw(page - 1)), last < found.length && (() => draw(page + 1))));
  };
  return {
    view,
    card: h("section", { class: "card", "aria-label": `${noun}s` },
      h("div", { class: "row" }, h("h2", { class: "grow" }, `${noun}s`), h("label", { class: "row" }, "Filter", filter), action), view),
    /** @param {NamedRow[]} all */
    set(all) {
      rows = all.sort((one, other) => Number(other.isUrgent ?? 0) - Number(one.isUrgent ?? 0) || (one.position ?? 0) - (other.position ?? 0) || (one.name < other.name ? -1 : 1));
      draw(page);
    },
  };
}
