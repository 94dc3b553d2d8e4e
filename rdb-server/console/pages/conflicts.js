// Lists the writes that lost, each beside the key's current value, and restores or dismisses them.

import { call, readKey, sleep, visible } from "../lib/api.js";
import { bytesOf, fromText, label, toUrl } from "../lib/bytes.js";
import { h, show } from "../lib/dom.js";
import { origin, stores, time } from "../lib/format.js";
import { may } from "../lib/session.js";
import { confirm } from "../parts/dialog.js";
import { ValueView } from "../parts/value.js";
import { badge, button, empty, failure, loading, namespaceHeader, notice, prefixForm, prose, staleNotice } from "../parts/widgets.js";

const PAGE_CONFLICTS = 20;

/** @param {string} namespace */
export function conflictsPage(namespace) {
  const [list, result] = [h("div", { class: "stack wide" }, loading()), h("div", { class: "banner sticky", tabindex: -1 })];
  const filter = prefixForm(namespace, (bytes) => {
    [prefix, limit] = [bytes, PAGE_CONFLICTS];
    history.replaceState(null, "", `?prefix=${toUrl(prefix)}`);
    void load();
  }, button("Refresh", () => load()));
  let [prefix, limit, turn] = [filter.prefix, PAGE_CONFLICTS, 0];

  /** @param {Child} message */
  const finish = async (message) => {
    show(result, message);
    result.focus({ preventScroll: true });
    await load();
  };
  const showMore = () => {
    limit += PAGE_CONFLICTS;
    void load();
  };

  /** A list with entries is not refreshed by itself, so that it does not move under the pointer. */
  async function load() {
    for (const mine = ++turn; mine === turn; await sleep(2000), await visible()) {
      try {
        /** @type {{ conflicts: Conflict[], more: boolean, missing_stores: number[], dropped: string }} */
        const { conflicts, more, missing_stores, dropped } = await call(`/v1/namespaces/${namespace}/conflicts?limit=${limit}&prefix=${toUrl(prefix)}`);
        const cards = await Promise.all(conflicts.map((conflict) => conflictCard(namespace, conflict, finish)));
        if (mine !== turn) return;
        show(list,
          missing_stores.length > 0 && notice("warn", `Conflicts from ${stores(missing_stores)} are missing. They appear once all stores can reach each other.`),
          dropped !== "0" && notice("warn", prose(`The log had no space for ${dropped} more, which cannot be restored. Acknowledge that with \`flaredb conflicts ${namespace} dismiss --dropped\`.`)),
          cards.length ? cards : h("div", { class: "card" }, empty(prefix.length ? "No conflicts under this prefix. " : "No conflicts. ", "When stores of an eventual namespace accept different writes to one key, the losing write appears here.")),
          more && h("p", { class: "row muted" }, prose(`These are the oldest. To handle many at once, use \`flaredb conflicts ${namespace}\`.`), button("Show more", showMore)));
        if (cards.length) return;
      } catch (error) {
        if (mine === turn) show(list, failure(error, button("Retry", load)));
        return;
      }
    }
  }

  void load();
  return [namespaceHeader(namespace), filter.form, result, list];
}

/**
 * @param {string} namespace
 * @param {Conflict} conflict
 * @param {(message: Child) => Promise<void>} finish
 */
async function conflictCard(namespace, conflict, finish) {
  const { element } = conflict;
  const lost = element ?? conflict;
  const key = bytesOf(lost.key, lost.key_base64);
  const part = element && `${element.type === "hash" ? "field" : "member"} ${label(bytesOf(element.name, element.name_base64))}`;
  const name = () => h("span", {}, part && `${part} of `, h("code", { class: "key" }, label(key)));
  // The log keeps only the loser.
  const current = element ? currentElement(element) : await readKey(namespace, key).catch((error) => failure(error));
  const isWinner = !element && !(current instanceof Node) && current.version === conflict.winner_version;
  // An element's expiry applies only if the restore creates its key.
  const expiresAt = element && element.current_type !== "none" ? 0 : Number(conflict.expires_at_ms);
  const expiry = () => expiresAt > 0 && (expiresAt > Date.now()
    ? ` The losing write expires on ${time(expiresAt)}. If you restore it, the key disappears then.`
    : ` The losing write expired on ${time(expiresAt)}, so it cannot be restored.`);

  /**
   * @param {string} action
   * @param {object} json
   * @returns {Promise<{ restored?: string, dismissed?: string, warnings: string[] }>}
   */
  const send = (action, json) => call(`/v1/namespaces/${namespace}/conflicts/${action}`, { method: "POST", json: { id: conflict.id, ...json } });
  /** @param {string[]} warnings */
  const warned = (warnings) => warnings.map((text) => notice("warn", prose(text)));

  /** @param {object} json */
  const sendRestore = async (json) => {
    const { restored, warnings } = await send("restore", json);
    await finish([Number(restored) ? notice("good", "Restored ", name(), ".") : notice("warn", name(), " was not restored, and the conflict stays listed."), warned(warnings)]);
  };
  /** @param {string} condition */
  const consequence = (condition) => [name(), lost.deletion ? " will be deleted" : " will get the losing value", condition, h("b", {}, expiry())];
  const restore = async () => {
    if (await confirm("Restore this write?", consequence(", unless it was written after the conflict. The winning value is not kept."), "Restore")) await sendRestore({});
  };
  /** @param {string} changeTag of the value that is shown */
  const overwrite = (changeTag) => async () => {
    const condition = ", even if the value that is shown was written after the conflict. That value is not kept.";
    if (await confirm("Overwrite the current value?", consequence(condition), "Overwrite")) await sendRestore({ overwrite: true, change_tag: changeTag });
  };
  const dismiss = async () => {
    if (!(await confirm("Dismiss this conflict?", ["The losing write to ", name(), " will be discarded for good. The key does not change."], "Dismiss"))) return;
    const { warnings } = await send("dismiss", {});
    await finish([notice("good", "Dismissed the conflict on ", name(), "."), warned(warnings)]);
  };
  /** @param {() => Promise<void>} action */
  const reported = (action) => () => action().catch((error) => finish(failure(error)));

  return h("article", { class: "card", "aria-label": `Conflict on ${label(key)}` },
    h("div", { class: "row" },
      h("h2", { class: "grow" }, h("a", { class: "key", href: `/ui/namespaces/${namespace}/keys?key=${toUrl(key)}` }, label(key)), part && ` ${part}`),
      may("write", namespace, key)
        ? [
          button("Restore…", reported(restore), { disabled: current instanceof Node }),
          !(current instanceof Node) && button("Overwrite…", reported(overwrite(current.changeTag)), { class: "danger" }),
          button("Dismiss…", reported(dismiss)),
        ]
        : h("span", { class: "muted" }, `Restoring needs the grant write:${namespace}.`)),
    h("p", { class: "muted" }, prose(`${conflict.reason}. `), conflict.winner_version !== "0" && `The winning write came from ${origin(conflict.winner_version)}.`),
    expiresAt > 0 && notice("warn", expiry()),
    !(current instanceof Node) && staleNotice("The current value", current.stalenessMs),
    h("div", { class: "columns" },
      current instanceof Node
        ? current
        : side("good", isWinner ? "Winning value" : "Current value", current.version, current.value, element ? "The key has no such element." : "The key was deleted or has expired."),
      side("bad", conflict.set_aside ? "Quarantined value" : "Losing value", conflict.version, lost.deletion ? null : shown(bytesOf(lost.value, lost.value_base64), element), element ? "This write removed the element." : "This write deleted the key.")));
}

/**
 * A set's member has no value.
 * @param {Bytes} value
 * @param {ConflictElement} [element]
 */
const shown = (value, element) => (element?.type === "set" ? fromText("(a member)") : value);

/**
 * The element's state as listed, or a notice if it cannot be restored.
 * @param {ConflictElement} element
 */
function currentElement(element) {
  const { type, current_type, current_value, current_value_base64 } = element;
  if (current_type === "") return notice("warn", "This store cannot read the key at the moment.");
  if (![type, "none"].includes(current_type)) return notice("warn", `The key now holds a ${current_type}. Delete it to restore this element of a ${type}.`);
  const isPresent = (current_value ?? current_value_base64) !== undefined;
  return { version: "0", changeTag: element.current_change_tag, stalenessMs: 0, value: isPresent ? shown(bytesOf(current_value, current_value_base64), element) : null };
}

/**
 * @param {Tone} tone
 * @param {string} title
 * @param {string} version
 * @param {Bytes | null} value
 * @param {string} absence
 */
const side = (tone, title, version, value, absence) =>
  h("div", { class: "stack" },
    h("div", { class: "row" }, h("h3", {}, badge(tone, title)), version !== "0" && h("span", { class: "muted" }, origin(version))),
    value ? new ValueView(title).set(value) : empty(absence));
