// Drives the keys page of store 1, for the scenarios that change keys behind its back.
"use strict";

const { assert, button, card, cluster, sees } = require("./harness.js");

/** Runs a Redis command on store 1, and checks the reply if one is given. */
async function redis(command, expected) {
  const reply = await cluster(`redis ${command}`);
  if (expected === undefined) assert.doesNotMatch(reply, /^-/, command);
  else assert.equal(reply, expected, command);
}

function keysPage(page) {
  const [panel, dialog] = [card(page, "Selected key"), page.getByRole("dialog")];
  return {
    panel,
    dialog,
    /** Opens a key, and waits until it is shown. */
    async show(namespace, key) {
      await page.goto(new URL(`/ui/namespaces/${namespace}/keys?key=${key}`, page.url()).href);
      await sees(panel, /Version/);
    },
    row: (text) => panel.getByRole("row").filter({ hasText: text }),
    /** Presses a button, confirms the deletion, and waits for the result. */
    async remove(control, result) {
      await control.click();
      await button(dialog, "Delete").click();
      await sees(panel, result);
    },
  };
}

module.exports = { keysPage, redis };
