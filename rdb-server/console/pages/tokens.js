// Lists, creates, rotates and revokes tokens.
//
// The list is not polled, so a request never races with the rotation of the secret that it carries.

import { call } from "../lib/api.js";
import { fromText, label } from "../lib/bytes.js";
import { h, show } from "../lib/dom.js";
import { time } from "../lib/format.js";
import { callerName, isRoot, replaceSecret, restart } from "../lib/session.js";
import { confirm, openDialog } from "../parts/dialog.js";
import { NAME_RULE, choice, field, formDialog, nameInput } from "../parts/form.js";
import { listCard } from "../parts/list-card.js";
import { issueSecret, pendingNotice } from "../parts/secret.js";
import { badge, button, empty, failure, loading, notice, prose } from "../parts/widgets.js";

export function tokensPage() {
  const title = h("h1", {}, "Tokens");
  if (!isRoot()) return [title, notice("plain", prose("This page needs a token with the grant `root`. Sign out to use another token."))];
  const [result, problem] = [h("div", { class: "banner sticky", tabindex: -1 }), h("div", { class: "banner" })];
  const list = listCard("Token", ["Name", "Grants", "Created", "Expires", ">Actions"], "There are no tokens yet.",
    button("New token", () => createDialog(finish), { class: "primary" }));

  async function load() {
    try {
      /** @type {{ tokens: Token[] }} */
      const { tokens } = await call("/v1/tokens");
      list.set(tokens.map((token) => tokenRow(token, finish)));
      show(problem);
    } catch (error) {
      show(list.view, empty("Not available."));
      show(problem, failure(error, button("Retry", load)));
    }
  }

  /** @param {Child} [message] */
  function finish(message) {
    show(result, message);
    result.focus({ preventScroll: true });
    void load();
  }

  show(list.view, loading());
  void load();
  const isOff = callerName() === undefined;
  return [
    title,
    isOff && notice("warn", prose("Auth is off, so tokens are not checked. Create and deploy them, then run `flaredb auth enable`.")),
    result, problem, list.card,
  ];
}

/**
 * @param {Token} token
 * @param {(message?: Child) => void} finish
 * @returns {NamedRow}
 */
function tokenRow({ name, grants, created_at_ms, expires_at_ms, old_secret_until_ms, client_certificate }, finish) {
  const expiresAt = Number(expires_at_ms);
  return {
    name,
    cells: [
      [name, name === callerName() && [" ", badge("strong", "you")], client_certificate && [" ", badge("plain", "client certificate")]],
      grants.map((grant) => h("div", {}, h("code", {}, label(fromText(grant))))),
      time(created_at_ms),
      [
        expiresAt ? time(expiresAt) : "never",
        expiresAt > 0 && expiresAt <= Date.now() && [" ", badge("bad", "expired")],
        Number(old_secret_until_ms) > Date.now() && h("div", { class: "muted" }, `Old secret: ${time(old_secret_until_ms)}`),
      ],
      [
        button("Rotate…", () => rotateDialog(name, created_at_ms, finish), { "aria-label": `Rotate ${name}` }), " ",
        button("Revoke…", () => revoke(name, created_at_ms, finish), { "aria-label": `Revoke ${name}`, class: "danger" }),
      ],
    ],
  };
}

/** @param {() => void} finish */
function createDialog(finish) {
  const name = nameInput();
  const grants = h("textarea", { rows: 3, required: true, spellcheck: "false", autocapitalize: "off" });
  const ttl = choice([["0", "Never"], ["1h", "In 1 hour"], ["1d", "In 1 day"], ["7d", "In 7 days"], ["30d", "In 30 days"], ["90d", "In 90 days"], ["365d", "In 1 year"]]);
  const certificate = h("input", { type: "checkbox" });
  const fields = [
    field("Name", name, NAME_RULE),
    field("Grants", grants, "One on each line: `read:NS`, `write:NS`, `admin:NS`, `monitor` or `root`. NS is a namespace or `*`. `write:shop/cart:` covers only the keys of shop that start with `cart:`."),
    field("Expires", ttl),
    h("label", { class: "row" }, certificate, "Also allow its client certificate"),
  ];
  formDialog("New token", fields, "Create", async () => {
    const lines = grants.value.split("\n").map((line) => line.trim()).filter(Boolean);
    await issueSecret(name.value, "/v1/tokens", { name: name.value, grants: lines, ttl_ms: ttl.value, client_certificate: certificate.checked });
    finish();
  });
}

/**
 * @param {string} name
 * @param {string} createdAt tells the listed token from a later one with its name
 * @param {() => void} finish
 */
function rotateDialog(name, createdAt, finish) {
  const overlap = choice([["0", "Stops working at once"], ["5m", "Works for 5 minutes"], ["1h", "Works for 1 hour"], ["1d", "Works for 1 day"], ["7d", "Works for 7 days"]], "1h");
  const isOwn = name === callerName();
  const fields = [
    h("p", {}, "The token gets a new secret, and its time to live restarts. The overlap of any earlier rotation ends.", isOwn && " You stay signed in."),
    field("The old secret", overlap),
  ];
  formDialog(`Rotate ${name}`, fields, "Rotate", async () => {
    const secret = await issueSecret(name, `/v1/tokens/${name}/rotate?created_at_ms=${createdAt}`, { overlap_ms: overlap.value });
    if (secret && isOwn) replaceSecret(secret);
    finish();
  });
}

/**
 * @param {string} name
 * @param {string} createdAt
 * @param {(message: Child) => void} finish
 */
async function revoke(name, createdAt, finish) {
  const isOwn = name === callerName();
  const consequence = ["Its clients lose access, and their streams end. This cannot be undone.", isOwn && h("b", {}, " You are signed in with this token, and will be signed out.")];
  if (!(await confirm(`Revoke ${name}?`, consequence, "Revoke"))) return;
  try {
    /** @type {TokenChange} */
    const change = await call(`/v1/tokens/${name}?created_at_ms=${createdAt}`, { method: "DELETE" });
    if (!isOwn) return finish([notice("good", `Revoked ${name}.`), pendingNotice(change)]);
    if (change.pending_stores.length === 0) return restart(null);
    openDialog(`Revoked ${name}`, pendingNotice(change), h("div", { class: "row actions" }, button("Sign out", () => restart(null))));
  } catch (error) {
    finish(failure(error));
  }
}
