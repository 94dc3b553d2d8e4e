// Follows the changes under a prefix, and lists the latest.

import { ApiError, events, failedWith, sleep, visible } from "../lib/api.js";
import { keyOf, shortLabel, toUrl, valueOf } from "../lib/bytes.js";
import { h, update } from "../lib/dom.js";
import { clock } from "../lib/format.js";
import { typeBadge } from "./collection.js";
import { badge, empty, failure, notice, table } from "./widgets.js";

const ROWS = 20;
const PREVIEW_BYTES = 60;

export class Feed {
  view = h("div", { class: "stack" });
  /** @type {{ number: number, at: number, change: Changes["events"][0] }[]} newest first */
  #rows = [];
  #count = 0;
  #timer = 0;
  /** @type {Child} */
  #message;
  #following = new AbortController();

  /**
   * @param {string} namespace
   * @param {(keys: Bytes[] | null) => unknown} onchange null means that any key may have changed. It is also called
   *   with no keys while nothing changes, because a store that is cut off looks the same as a quiet one
   */
  constructor(namespace, onchange) {
    this.namespace = namespace;
    this.onchange = onchange;
    this.stop();
  }

  stop() {
    this.#following.abort();
    clearTimeout(this.#timer);
    [this.#rows, this.#timer] = [[], 0];
    update(this.view, empty("Turn on Follow changes to see writes as they happen."));
  }

  /** @param {Bytes} prefix */
  async follow(prefix) {
    this.stop();
    const stopped = (this.#following = new AbortController()).signal;
    let [lastId, hasGap] = ["", false];
    update(this.view, empty("Connecting…"));
    while (!stopped.aborted) {
      // A browser allows six connections to a store, so a hidden tab gives its own back.
      const connection = new AbortController();
      const signal = AbortSignal.any([stopped, connection.signal]);
      document.addEventListener("visibilitychange", () => connection.abort(), { signal });
      try {
        /** @type {AsyncGenerator<{ id: string, data: Changes }>} */
        const stream = events(`/v1/watch/${this.namespace}?prefix=${toUrl(prefix)}`, { headers: { "Last-Event-ID": lastId }, signal });
        for await (const { id, data } of stream) {
          if (signal.aborted) break;
          this.onchange(lastId ? data.events.map(keyOf) : null);
          lastId = id;
          this.#add(data.events);
          this.#draw(hasGap && notice("warn", "Some changes are missing here, because the store no longer retained them."));
        }
      } catch (error) {
        if (stopped.aborted) return;
        if (error instanceof ApiError && [400, 401, 403, 404].includes(error.problem.status)) {
          this.onchange(null);
          return this.#draw(failure(error));
        }
        if (failedWith(error, "COMPACTED")) [lastId, hasGap] = ["", true];
        else if (!signal.aborted && !failedWith(error, "MODE_CHANGED")) {
          this.#draw(failure(error, "Reconnecting…"));
          await sleep(1000);
        }
      } finally {
        connection.abort();
      }
      await visible();
    }
  }

  /** @param {Changes["events"]} changes */
  #add(changes) {
    const rows = changes.slice(-ROWS).map((change) => ({ number: this.#count++, at: Date.now(), change }));
    this.#rows = [...rows.reverse(), ...this.#rows].slice(0, ROWS);
  }

  /**
   * Redraws soon. A busy namespace sends thousands of events a second.
   * @param {Child} message
   */
  #draw(message) {
    this.#message = message;
    this.#timer ||= setTimeout(() => {
      this.#timer = 0;
      const rows = this.#rows.map(({ number, at, change }) => ({
        key: number,
        cells: [preview(keyOf(change)), badge(change.type === "put" ? "good" : "warn", change.type), typeBadge(change) || preview(valueOf(change)), clock(at)],
      }));
      const changes = rows.length ? table("Latest changes", ["Key", "Change", "Value", ">Received"], rows) : !this.#message && empty("Waiting for changes. Write a key to see it here.");
      update(this.view, this.#message, changes);
    }, 100);
  }
}

/** @param {Bytes} bytes */
const preview = (bytes) => h("span", { class: "key" }, shortLabel(bytes, PREVIEW_BYTES));
