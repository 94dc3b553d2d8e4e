// Signs the user in if the cluster needs a token, then shows the page that the URL names.
//
// Each navigation loads the document again, so a page never has to clean up after itself.

import { call, failedWith, sleep } from "./lib/api.js";
import { h, show } from "./lib/dom.js";
import { restart, secret, setToken } from "./lib/session.js";
import { clientsPage } from "./pages/clients.js";
import { conflictsPage } from "./pages/conflicts.js";
import { eventsPage } from "./pages/events.js";
import { keysPage } from "./pages/keys.js";
import { searchPage } from "./pages/search.js";
import { membersPage } from "./pages/members.js";
import { namespacePage } from "./pages/namespace.js";
import { overviewPage } from "./pages/overview.js";
import { regionsPage } from "./pages/regions.js";
import { signInPage } from "./pages/sign-in.js";
import { slowRequestsPage } from "./pages/slow-requests.js";
import { tokensPage } from "./pages/tokens.js";
import { button, failure, notice } from "./parts/widgets.js";
import { zonePicker } from "./parts/zone-picker.js";

const main = /** @type {HTMLElement} */ (document.getElementById("main"));
const account = /** @type {HTMLElement} */ (document.getElementById("account"));

/** @returns {[string, Child]} the title and the content */
function route() {
  const [section, namespace, tab] = location.pathname.split("/").slice(2);
  if (section === "events") return ["Events", eventsPage()];
  if (section === "") return ["Overview", overviewPage()];
  if (section === "slow-requests") return ["Slow requests", slowRequestsPage()];
  if (section === "clients") return ["Clients", clientsPage()];
  if (section === "members") return ["Members", membersPage()];
  if (section === "regions") return ["Regions", regionsPage()];
  if (section === "tokens") return ["Tokens", tokensPage()];
  // Pages put the name into request paths as it is.
  if (!/^[a-z][a-z0-9_.-]*$/.test(namespace)) {
    return ["Not found", [h("h1", {}, "Not found"), notice("bad", "This is not a namespace name. Pick one in the ", h("a", { href: "/ui/" }, "overview"), ".")]];
  }
  if (tab === "search") return [`Search ${namespace}`, searchPage(namespace)];
  if (tab === "keys") return [`Keys of ${namespace}`, keysPage(namespace)];
  if (tab === "conflicts") return [`Conflicts of ${namespace}`, conflictsPage(namespace)];
  return [namespace, namespacePage(namespace)];
}

/**
 * @param {string} title
 * @param {Child} content
 */
function open(title, content) {
  document.title = `${title} · FlareDB`;
  show(main, content);
}

/** @param {Event} event */
function askForToken(event) {
  show(account);
  open("Sign in", signInPage(secret() && event instanceof CustomEvent ? event.detail : ""));
  main.querySelector("input")?.focus();
}

document.getElementById("zone")?.append(zonePicker());
addEventListener("unauthenticated", askForToken, { once: true });
document.querySelector(`.top nav a[href="${location.pathname.startsWith("/ui/namespaces/") ? "/ui/" : location.pathname}"]`)?.setAttribute("aria-current", "true");

for (;;) {
  try {
    /** @type {{ token?: Token }} */
    const { token } = await call("/v1/auth");
    setToken(token);
    show(account, token && [h("span", { title: token.grants.join(" ") }, `Signed in as ${token.name}`), secret() && button("Sign out", () => restart(null))]);
    open(...route());
    break;
  } catch (error) {
    if (failedWith(error, "UNAUTHENTICATED")) break;
    // With auth.max_grant_age, a store without a quorum still serves monitoring.
    if (failedWith(error, "NOT_READY")) {
      open(...route());
      break;
    }
    open("Unavailable", [h("h1", {}, "Unavailable"), failure(error, "Retrying…")]);
    await sleep(2000);
  }
}
