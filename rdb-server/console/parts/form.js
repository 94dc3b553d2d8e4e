// Form controls, and a dialog around them.

import { fromHex, fromText, toHex, toText } from "../lib/bytes.js";
import { h, show } from "../lib/dom.js";
import { openDialog } from "./dialog.js";
import { button, failure, prose } from "./widgets.js";

let hints = 0;

/**
 * @param {string} name
 * @param {HTMLElement} control
 * @param {string} [hint]
 */
export function field(name, control, hint) {
  const id = hint && `hint-${hints++}`;
  if (id) control.setAttribute("aria-describedby", id);
  return h("div", { class: "field" }, h("label", { class: "field" }, name, control), hint !== undefined && h("p", { id, class: "muted" }, prose(hint)));
}

/**
 * @param {[string, string][]} options values and their names
 * @param {string} [selected] by default, the first
 */
export const choice = (options, selected) => h("select", {}, options.map(([value, name]) => h("option", { value, selected: value === selected }, name)));

/**
 * The value as text, or null if a text area would alter it. It turns carriage returns into line feeds.
 * @param {Bytes} value
 */
const editableText = (value) => (value.includes(13) || value.includes(0) ? null : toText(value));

/**
 * Edits bytes as text or as hex.
 * @param {string} name
 * @param {Bytes} value
 * @param {number} rows
 */
export function bytesInput(name, value, rows) {
  const [text, result] = [editableText(value), h("div")];
  const area = h("textarea", { rows, spellcheck: "false", autocapitalize: "off" }, text ?? toHex(value));
  const isHex = h("input", { type: "checkbox", checked: text === null });
  isHex.onchange = () => {
    try {
      const converted = isHex.checked ? toHex(fromText(area.value)) : editableText(fromHex(area.value));
      if (converted === null) throw new Error("Editing these bytes as text would change them.");
      area.value = converted;
      show(result);
    } catch (error) {
      isHex.checked = true;
      show(result, failure(error));
    }
  };
  const view = [h("label", { class: "field" }, name, area), h("label", { class: "row" }, isHex, "Edit as hex"), result];
  return { area, view, read: () => (isHex.checked ? fromHex(area.value) : fromText(area.value)) };
}

export const NAME_RULE = "Up to 64 lower-case letters, digits, `_`, `.` and `-`, starting with a letter.";

/** An input for the name of a namespace or a token. */
export const nameInput = () =>
  h("input", { required: true, pattern: "[a-z][a-z0-9_.\\-]{0,63}", title: NAME_RULE.replaceAll("`", ""), spellcheck: "false", autocapitalize: "off", autocomplete: "off" });

/**
 * Returns a `ttl_ms`, or null if nothing was entered.
 * @param {string} input
 */
export function parseTtl(input) {
  const text = input.trim().toLowerCase();
  if (["0", "none", "never"].includes(text)) return 0;
  // The API would read a bare number as milliseconds.
  if (text && !/^\d.*[a-z]$/.test(text)) throw new Error("Enter the time to live with a unit, such as 90s or 1h30m, or enter none.");
  return text || null;
}

/**
 * Opens a form, which closes once `submit` succeeds. A failure is shown, and keeps what was entered.
 * @param {string} title
 * @param {Child} fields
 * @param {string} action
 * @param {() => Promise<unknown>} submit
 */
export function formDialog(title, fields, action, submit) {
  const [result, send, cancel] = [h("div"), h("button", { class: "primary" }, action), button("Cancel", () => dialog.close())];
  /** @param {Event} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    send.disabled = cancel.disabled = true;
    try {
      await submit();
      dialog.close();
    } catch (error) {
      show(result, failure(error));
      send.disabled = cancel.disabled = false;
      send.focus();
    }
  };
  const dialog = openDialog(title, h("form", { class: "stack", onsubmit }, fields, result, h("div", { class: "row actions" }, cancel, send)));
  // A request that was sent cannot be cancelled.
  dialog.addEventListener("cancel", (event) => send.disabled && event.preventDefault());
}
