// The panel that shows, edits, creates and deletes one key. `collection.js` does that for a collection.
//
// Invariants:
// - A change applies only to the version that the user saw. The store checks that where it applies the write.
// - A failed save keeps the draft.

import { ApiError, call, editKey, readKey } from "../lib/api.js";
import { fromText, label, toText } from "../lib/bytes.js";
import { h, show, update } from "../lib/dom.js";
import { duration, origin } from "../lib/format.js";
import { may } from "../lib/session.js";
import { CollectionView } from "./collection.js";
import { confirm } from "./dialog.js";
import { bytesInput, parseTtl } from "./form.js";
import { ValueView } from "./value.js";
import { button, empty, facts, failure, loading, modeBadge, notice, staleNotice } from "./widgets.js";

export class KeyEditor {
  view = h("div", { class: "stack", tabindex: -1 }, empty("Select a key to see its value."));
  /** Identifies the latest read, so that a late response does not replace a newer one. */
  #turn = 0;
  #isDirty = false;
  isEditing = false;
  /** The parts of the shown key. They stay in place while it changes, so that the focus and clicks are not lost. */
  #parts = { result: h("div"), stale: h("div"), facts: h("div"), value: new ValueView("Value"), actions: h("div") };
  /** @type {CollectionView | null} */
  #collection = null;
  /** Of the reads that are shown. */
  consistency = "default";

  /**
   * @param {string} namespace
   * @param {(key: Bytes) => unknown} onwrite
   */
  constructor(namespace, onwrite) {
    this.namespace = namespace;
    this.onwrite = onwrite;
    addEventListener("beforeunload", (event) => this.#isDirty && event.preventDefault());
    // The sign-in form would replace the draft.
    document.addEventListener("unauthenticated", (event) => this.#isDirty && event.stopPropagation());
  }

  /** Asks before a draft is discarded. */
  async mayLeave() {
    return !this.#isDirty || confirm("Discard your changes?", "The value that you entered has not been saved.", "Discard");
  }

  /**
   * @param {Bytes} key
   * @param {Child} message
   */
  async open(key, message = null) {
    this.#isDirty = this.isEditing = false;
    this.#collection = null;
    const parts = (this.#parts = { result: h("div", {}, message), stale: h("div"), facts: h("div", {}, loading()), value: new ValueView("Value"), actions: h("div") });
    show(this.view, h("h3", { class: "key" }, label(key)), parts.result, parts.stale, parts.facts, parts.value.view, parts.actions);
    await this.refresh(key);
  }

  /**
   * Reads the shown key again.
   * @param {Bytes} key
   */
  async refresh(key) {
    const [turn, parts] = [++this.#turn, this.#parts];
    const stored = await readKey(this.namespace, key, this.consistency).catch((error) =>
      (error instanceof ApiError && error.problem.metadata?.type) || failure(error, button("Retry", () => this.open(key))));
    if (turn !== this.#turn) return;
    if (typeof stored === "string") {
      /** @param {Child} message */
      const onchange = async (message) => {
        if (parts !== this.#parts) return;
        show(parts.result, message);
        this.onwrite(key);
        await this.refresh(key);
      };
      if (!this.#collection) show(parts.facts, (this.#collection = new CollectionView(this.namespace, key, onchange)).view);
      [parts.stale, parts.value.view, parts.actions].forEach((part) => show(part));
      return this.#collection.load(this.consistency, stored);
    }
    if (this.#collection) show(parts.facts);
    this.#collection = null;
    update(parts.stale, !(stored instanceof Node) && staleNotice("This key", stored.stalenessMs));
    if (stored instanceof Node || stored.value === null) {
      show(parts.facts, stored instanceof Node ? stored : empty("This key does not exist. It may have been deleted or have expired."));
      return [parts.value.view, parts.actions].forEach((part) => show(part));
    }
    const { value, version, changeTag, mode, ttlMs } = stored;
    const remove = async () => {
      const consequence = [h("code", { class: "key" }, label(key)), ` will be deleted from ${this.namespace}. This cannot be undone.`];
      if (!(await confirm("Delete this key?", consequence, "Delete"))) return;
      await this.#write(key, changeTag, null).catch(async (error) => {
        show(parts.result, failure(error));
        if (parts === this.#parts && !this.isEditing) await this.refresh(key);
      });
    };
    update(parts.facts, facts([["Version", version], ["Written", origin(version)], ["Expires", ttlMs ? `in ${duration(ttlMs)}` : "never"], ["Mode", modeBadge(mode)]]));
    parts.value.set(value);
    update(parts.actions, may("write", this.namespace, key)
      ? h("div", { class: "row" }, button("Edit", () => this.edit(key, value, changeTag)), button("Delete", remove, { class: "danger" }))
      : h("p", { class: "muted" }, `Read-only: editing needs the grant write:${this.namespace}.`));
  }

  /** @param {Bytes} folder the start of the new key's name */
  create(folder) {
    this.edit(null);
    this.view.querySelector("input")?.setRangeText(toText(folder) ?? "", 0, 0, "end");
  }

  /**
   * @param {Bytes | null} key null for a new key
   * @param {Bytes} value
   * @param {string} changeTag
   */
  edit(key, value = new Uint8Array(), changeTag = "0") {
    this.#turn++;
    [this.isEditing, this.#isDirty] = [true, false];
    const name = h("input", { required: true, spellcheck: "false", autocapitalize: "off" });
    const input = bytesInput("Value", value, 10);
    const ttl = h("input", { placeholder: key ? "unchanged" : "none" });
    const ttlNote = h("div");
    // Without a quorum, the policy cannot be read.
    if (!key) void call(`/v1/namespaces/${this.namespace}`).then((/** @type {Namespace} */ { policies }) => {
      if (!Number(policies.ttl_ms)) return;
      ttl.placeholder = duration(policies.ttl_ms);
      show(ttlNote, notice("warn", `This namespace has a default time to live of ${duration(policies.ttl_ms)}. A new key gets it, unless you enter another or none.`));
    }, () => show(ttlNote, notice("plain", "If this namespace has a default time to live, a new key gets it, unless you enter another or none.")));
    const save = h("button", { class: "primary" }, "Save");
    const result = h("div");

    /** @param {Event} event */
    const onsubmit = async (event) => {
      event.preventDefault();
      save.disabled = true;
      try {
        await this.#write(key ?? fromText(name.value), changeTag, input.read(), parseTtl(ttl.value));
      } catch (error) {
        show(result, failure(error));
        save.disabled = false;
        save.focus();
      }
    };
    const cancel = async () => {
      if (!(await this.mayLeave())) return;
      this.view.focus();
      this.#isDirty = this.isEditing = false;
      if (key) await this.open(key);
      else show(this.view, empty("Select a key to see its value."));
    };
    show(this.view, h("h3", { class: "key" }, key ? label(key) : "New key"), key && this.#parts.stale,
      h("form", { class: "stack", onsubmit, oninput: () => (this.#isDirty = true) },
        !key && h("label", { class: "field" }, "Key", name),
        input.view,
        h("label", { class: "field" }, "Time to live, such as 90s, 1h or none", ttl),
        ttlNote,
        result,
        h("div", { class: "row" }, save, button("Cancel", cancel))));
    (key ? input.area : name).focus();
  }

  /**
   * @param {Bytes} key
   * @param {string} changeTag the one that the user saw
   * @param {Bytes | null} value null deletes the key
   * @param {string | number | null} [ttlMs]
   */
  async #write(key, changeTag, value, ttlMs) {
    const shown = this.view.firstChild;
    await editKey(this.namespace, key, changeTag, value, ttlMs);
    if (shown !== this.view.firstChild) return;
    this.onwrite(key);
    this.view.focus();
    await this.open(key, notice("good", value ? "Saved." : "Deleted."));
  }
}
