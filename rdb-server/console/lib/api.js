// Calls this store's HTTP API.

import { toBase64, toUrl } from "./bytes.js";
import { secret } from "./session.js";

/** Only catches a store that hangs. It reports its own timeouts much sooner by default. */
const TIMEOUT_MS = 30_000;

export class ApiError extends Error {
  /** @param {Problem} problem a status of 0 means that there was no response */
  constructor(problem) {
    super(problem.detail);
    this.problem = problem;
  }
}

/**
 * @param {unknown} error
 * @param {string[]} reasons
 */
export const failedWith = (error, ...reasons) => error instanceof ApiError && reasons.includes(error.problem.reason);

/** @param {boolean} isWrite */
const unreachable = (isWrite) =>
  new ApiError({
    status: 0,
    reason: "UNREACHABLE",
    detail: `the store at ${location.host} does not respond. Check that it is running, or open the console of another store`,
    outcome: isWrite ? "unknown" : undefined,
  });

/**
 * Sends a request. A 401 also raises the event `unauthenticated`, which bubbles from the document to the window.
 * @param {string} path
 * @param {RequestInit & { json?: object, allow?: string }} options `allow` is an error reason to return instead of throwing
 */
export async function request(path, { json, allow, ...options } = {}) {
  const headers = new Headers(options.headers);
  if (secret() && !headers.has("Authorization")) headers.set("Authorization", `Bearer ${secret()}`);
  if (json) headers.set("Content-Type", "application/json");
  const body = json ? JSON.stringify(json) : options.body;
  const signal = options.signal ?? AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(path, { ...options, headers, body, signal, cache: "no-store" }).catch(() => {
    throw unreachable(options.method !== undefined);
  });
  if (response.ok) return response;
  /** @type {Problem} */
  const problem = await response.json().catch(() => ({
    status: response.status,
    reason: "UNKNOWN",
    detail: `the response was HTTP ${response.status}. Check any proxy in front of the store`,
  }));
  if (problem.reason === allow) return response;
  if (response.status === 401) document.dispatchEvent(new CustomEvent("unauthenticated", { bubbles: true, detail: problem.detail }));
  throw new ApiError(problem);
}

/**
 * @template T
 * @param {string} path
 * @param {Parameters<typeof request>[1]} [options]
 * @returns {Promise<T>}
 */
export async function call(path, options) {
  const response = await request(path, options);
  return response.json().catch(() => {
    throw unreachable(options?.method !== undefined);
  });
}

/**
 * Yields the server-sent events of a request. EventSource cannot be used, because it cannot send a token.
 * @template T
 * @param {string} path
 * @param {Parameters<typeof request>[1] & { signal: AbortSignal }} options
 * @returns {AsyncGenerator<{ id: string, data: T }>}
 */
export async function* events(path, options) {
  const reader = (await request(path, options)).body?.pipeThrough(new TextDecoderStream()).getReader();
  let pending = "";
  for (;;) {
    const chunk = await reader?.read().catch(() => undefined);
    if (!chunk || chunk.done) throw unreachable(options.method !== undefined);
    const blocks = (pending + chunk.value).split("\n\n");
    pending = blocks.pop() ?? "";
    for (const block of blocks) {
      const lines = block.split("\n");
      /** @param {string} name */
      const field = (name) => lines.find((line) => line.startsWith(`${name}:`))?.slice(name.length + 1).trim() ?? "";
      if (field("event") === "problem") throw new ApiError(JSON.parse(field("data")));
      if (field("data")) yield { id: field("id"), data: JSON.parse(field("data")) };
    }
  }
}

/**
 * @param {string} namespace
 * @param {Bytes} key
 * @param {"kv" | "collections" | "edits"} route
 */
export function keyPath(namespace, key, route = "kv") {
  const segment = toUrl(key);
  // A browser resolves these as relative paths, even when they are percent-encoded.
  if (segment === "." || segment === "..") throw new Error(`A browser cannot address the key "${segment}". Use the flaredb command.`);
  return `/v1/${route}/${namespace}/${segment}`;
}

/**
 * @param {string} namespace
 * @param {Bytes} key
 * @param {string} consistency
 * @returns {Promise<Stored>}
 */
export async function readKey(namespace, key, consistency = "default") {
  const response = await request(`${keyPath(namespace, key)}?consistency=${consistency}`, { allow: "KEY_NOT_FOUND" });
  /** @param {string} name */
  const header = (name) => response.headers.get(name) ?? "";
  const expiresAt = Number(header("FlareDB-Expires-At-Ms"));
  const version = header("ETag").replace(/\D/g, "") || "0";
  return {
    value: response.ok ? new Uint8Array(await response.arrayBuffer()) : null,
    version,
    changeTag: header("FlareDB-Change-Tag") || version,
    mode: header("FlareDB-Mode"),
    stalenessMs: Number(header("FlareDB-Staleness-Ms")),
    // The store's clock decides when a key expires, and the browser's may differ.
    ttlMs: expiresAt && Math.max(expiresAt - (Date.parse(header("Date")) || Date.now()), 1),
  };
}

/**
 * Writes or deletes a key of any type. The store refuses if the key no longer has this change tag.
 * @param {string} namespace
 * @param {Bytes} key
 * @param {string} changeTag "0" for a new key
 * @param {Bytes | null} value null deletes the key
 * @param {string | number | null} ttlMs 0 for never; null keeps the expiry, or gives a new key the namespace's default
 */
export async function editKey(namespace, key, changeTag, value, ttlMs = null) {
  const json = { change_tag: changeTag, value_base64: value && toBase64(value), ttl_ms: ttlMs };
  /** @type {{ applied: boolean }} */
  const { applied } = await call(keyPath(namespace, key, "edits"), { method: "POST", json });
  if (applied) return;
  if (changeTag === "0") throw new Error("This key already exists, so nothing was written. Choose another name, or open it from the list.");
  throw new Error(value
    ? "Someone else changed this key after you opened it, or it expired, so nothing was written. Copy your value, then cancel to see the current one."
    : "Someone else changed this key after you opened it, or it expired, so nothing was deleted. Check its current contents.");
}

/** @param {number} ms */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Resolves once the tab is visible. */
export async function visible() {
  while (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
}
