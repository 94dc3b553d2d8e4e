// Shows a value as text, JSON or hex.

import { toHex, toText } from "../lib/bytes.js";
import { h, update } from "../lib/dom.js";
import { size } from "../lib/format.js";
import { button, empty } from "./widgets.js";

/** Laying out more than this at once stalls the page. */
const PREVIEW_BYTES = 32 << 10;
/** Deeper levels are not indented further, or the output would grow quadratically. */
const MAX_INDENT = 32;

/**
 * Indents JSON, or returns null if it is invalid. Printing the parsed value would round large numbers and drop repeated names.
 * @param {string} text
 */
function indentJson(text) {
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|\s+|[{}[\],:]/g, (token) => {
    if (token.startsWith('"')) return token;
    depth += Number(token === "{" || token === "[") - Number(token === "}" || token === "]");
    if (["{", "[", ","].includes(token)) return token + newline();
    if (["}", "]"].includes(token)) return newline() + token;
    return token === ":" ? ": " : token.replace(/\s/g, "");
  });
}

/** @param {Bytes} bytes */
function hexDump(bytes) {
  return Array.from({ length: Math.ceil(bytes.length / 16) }, (_, line) => {
    const part = bytes.subarray(16 * line, 16 * line + 16);
    const ascii = String.fromCharCode(...part).replace(/[^ -~]/g, ".");
    return `${(16 * line).toString(16).padStart(6, "0")}  ${toHex(part).padEnd(47)}  ${ascii}`;
  }).join("\n");
}

export class ValueView {
  view = h("div", { class: "value" });
  /** The format that the user chose. It outlasts a change of the value. */
  #chosen = "";

  /** @param {string} name for screen readers */
  constructor(name) {
    this.name = name;
  }

  /**
   * @param {Bytes} value
   * @param {number} limit
   */
  set(value, limit = PREVIEW_BYTES) {
    const text = toText(value);
    const json = text === null ? null : indentJson(text);
    /** @type {Record<string, string | Bytes | null>} */
    const contents = { Text: text, JSON: json, Hex: value };
    const format = contents[this.#chosen] ? this.#chosen : text === null ? "Hex" : /^[{[]/.test(json ?? "") ? "JSON" : "Text";
    const content = contents[format] ?? "";
    /** @param {string} chosen */
    const choose = (chosen) => {
      this.#chosen = chosen;
      this.set(value);
    };
    const formats = Object.keys(contents).map((it) => button(it, () => choose(it), { "aria-pressed": String(it === format), disabled: contents[it] === null }));
    update(this.view, value.length === 0 ? empty("The value is empty.") : [
      h("div", { class: "row" }, h("div", { class: "segments", role: "group", "aria-label": `Format of ${this.name}` }, formats), h("span", { class: "muted" }, size(value.length))),
      h("pre", { class: format.toLowerCase(), tabindex: 0, role: "group", "aria-label": this.name },
        typeof content === "string" ? content.slice(0, limit) : hexDump(content.subarray(0, limit))),
      content.length > limit && h("p", { class: "row muted" }, "Only the beginning is shown.", button("Show all", () => this.set(value, Infinity))),
    ]);
    return this.view;
  }
}
