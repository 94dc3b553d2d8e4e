// The buttons and dialogs that change a collection.
//
// Invariant: a change applies only to what the page showed. The store checks that where it applies the write.

import { call, editKey, keyPath } from "../lib/api.js";
import { bytesOf, fromText, shortLabel, toBase64 } from "../lib/bytes.js";
import { h } from "../lib/dom.js";
import { confirm } from "./dialog.js";
import { bytesInput, formDialog } from "./form.js";
import { button, failure, notice } from "./widgets.js";

const NOTHING = new Uint8Array();

/** @type {Record<string, { name?: string, value?: string }>} the labels of what the user enters */
const INPUTS = { hash: { name: "Field", value: "Value" }, list: { value: "Value" }, set: { name: "Member" }, zset: { name: "Member", value: "Score" } };

/** @param {Bytes} bytes */
const code = (bytes) => h("code", { class: "key" }, shortLabel(bytes, 200));

/**
 * @param {{ namespace: string, key: Bytes, onchange: (message: Child) => Promise<unknown> }} collection
 * @param {CollectionPage} page
 */
export function elementEditor({ namespace, key, onchange }, { type, version, change_tag }) {
  const labels = INPUTS[type];

  /**
   * @param {Bytes} name
   * @param {Bytes | null} old null adds the element
   * @param {Bytes | null} value null removes it
   */
  async function write(name, old, value) {
    const json = { type, version, name_base64: toBase64(name), old_base64: old && toBase64(old), new_base64: value && toBase64(value) };
    /** @type {{ applied: boolean }} */
    const { applied } = await call(keyPath(namespace, key, "collections"), { method: "POST", json });
    if (applied) return;
    if (!old) throw new Error("This element already exists, or the key no longer does, so nothing was written.");
    throw new Error(`Someone else changed this ${type === "list" ? "list" : "element"} after it was shown, so nothing was ${value
      ? "written. Copy your value, then cancel to see the current contents"
      : "deleted. Check the current contents"}.`);
  }

  /** @param {{ name: Bytes, value: Bytes }} [old] absent for a new element */
  function edit(old) {
    const name = !old && labels.name ? bytesInput(labels.name, NOTHING, 1) : null;
    const value = labels.value ? bytesInput(labels.value, old?.value ?? NOTHING, type === "zset" ? 1 : 8) : null;
    formDialog(old ? "Edit element" : "Add element", [old && h("p", {}, labels.name ?? "Index", " ", code(old.name)), name?.view, value?.view], "Save", async () => {
      await write(old?.name ?? name?.read() ?? NOTHING, old?.value ?? null, value?.read() ?? NOTHING).catch((error) => {
        void onchange(null);
        throw error;
      });
      await onchange(notice("good", "Saved."));
    });
  }

  /**
   * @param {string} title
   * @param {Child} consequence
   * @param {() => Promise<unknown>} action
   */
  const deletion = (title, consequence, action) => async () => {
    if (await confirm(title, [consequence, " This cannot be undone."], "Delete")) await onchange(await action().then(() => notice("good", "Deleted."), failure));
  };

  const removeKey = deletion("Delete this key?", [code(key), ` will be deleted from ${namespace}, with all its elements.`],
    () => editKey(namespace, key, change_tag, null));

  return {
    add: labels !== undefined && button("Add element", () => edit()),
    remove: button("Delete key", removeKey, { class: "danger" }),
    /**
     * @param {CollectionElement} it
     * @param {number} index
     */
    actions(it, index) {
      const name = bytesOf(it.field ?? it.member ?? it.id ?? String(index), it.field_base64 ?? it.member_base64);
      const value = it.score ? fromText(it.score) : bytesOf(it.value, it.value_base64);
      const remove = deletion("Delete this element?", [code(type === "list" ? value : name), " will be deleted from ", code(key), "."], () => write(name, value, null));
      return (it.kind ?? "entry") === "entry" &&
        h("div", { class: "row" }, labels?.value !== undefined && button("Edit", () => edit({ name, value })), button("Delete", remove, { class: "danger" }));
    },
  };
}
