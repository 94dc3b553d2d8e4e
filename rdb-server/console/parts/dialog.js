// Modal dialogs.

import { h } from "../lib/dom.js";
import { button } from "./widgets.js";

/**
 * Opens a dialog. When it closes, the browser returns the focus to the control that opened it.
 * @param {string} title
 * @param {Child[]} children
 */
export function openDialog(title, ...children) {
  const dialog = h("dialog", { "aria-label": title }, h("h2", {}, title), children);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * Asks before a destructive action. Cancel has the focus.
 * @param {string} title
 * @param {Child} consequence
 * @param {string} action
 * @returns {Promise<boolean>}
 */
export function confirm(title, consequence, action) {
  const dialog = openDialog(title, h("p", {}, consequence),
    h("div", { class: "row actions" },
      button("Cancel", () => dialog.close(), { autofocus: true }),
      button(action, () => dialog.close("yes"), { class: "danger" })));
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes")));
}
