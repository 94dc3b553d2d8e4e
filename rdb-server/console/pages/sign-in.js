// Asks for a token.

import { request } from "../lib/api.js";
import { h, show } from "../lib/dom.js";
import { restart } from "../lib/session.js";
import { failure, prose } from "../parts/widgets.js";

/** @param {string} why the reason why the previous token was rejected, if there was one */
export function signInPage(why) {
  const input = h("input", { type: "password", required: true, autocomplete: "off" });
  const result = h("div", {}, why && failure(why));
  /** @param {Event} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    const secret = input.value.trim();
    try {
      if (!/^[!-~]+$/.test(secret)) throw new Error("This is not a token. A token is one word of ASCII characters, usually starting with fdb_.");
      await request("/v1/auth", { headers: { Authorization: `Bearer ${secret}` }, allow: "NOT_READY" });
      restart(secret);
    } catch (error) {
      show(result, failure(error));
    }
  };
  return h("form", { class: "card stack sign-in", onsubmit },
    h("h1", {}, "Sign in"),
    h("p", { class: "muted" }, prose("This cluster requires a token. An administrator can create one with `flaredb token create`. It is kept until you sign out or close this tab.")),
    h("label", { class: "field" }, "Token", input),
    result,
    h("button", { class: "primary" }, "Sign in"));
}
