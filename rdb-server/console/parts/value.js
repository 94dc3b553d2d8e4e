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

/**
 * @param {string} name for screen readers
 * @param {Bytes} value
 */
export function valueView(name, value) {
  if (value.length === 0) return empty("The value is empty.");
  const view = h("div", { class: "value" });
  const text = toText(value);
  const json = text === null ? null : indentJson(text);
  /**
   * @param {string} format
   * @param {number} limit
   */
  const draw = (format, limit) => {
    const shown = format === "Hex" ? hexDump(value.subarray(0, limit)) : ((format === "JSON" ? json : text) ?? "").slice(0, limit);
    const length = (format === "Hex" ? value : format === "JSON" ? json : text)?.length ?? 0;
    const formats = Object.entries({ Text: text !== null, JSON: json !== null, Hex: true }).map(([it, fits]) =>
      button(it, () => draw(it, PREVIEW_BYTES), { "aria-pressed": String(it === format), disabled: !fits }));
    update(view,
      h("div", { class: "row" }, h("div", { class: "segments", role: "group", "aria-label": `Format of ${name}` }, formats), h("span", { class: "muted" }, size(value.length))),
      h("pre", { class: format.toLowerCase(), tabindex: 0, role: "group", "aria-label": name }, shown),
      length > limit && h("p", { class: "row muted" }, "Only the beginning is shown.", button("Show all", () => draw(format, Infinity))));
  };
  draw(text === null ? "Hex" : json !== null && /^[{[]/.test(json) ? "JSON" : "Text", PREVIEW_BYTES);
  return view;
}
