// A namespace's default time to live applies only to a new key for which nothing was entered.
"use strict";

const { api, assert, button, cluster, eventually, run, sees } = require("./harness.js");
const { keysPage, redis } = require("./keys-page.js");

run(async (open) => {
  const page = await open(1, "/ui/");
  const { panel, show } = keysPage(page);
  const save = async (ttl) => {
    await panel.getByRole("textbox", { name: "Value" }).fill("edited");
    await panel.getByLabel("Time to live").fill(ttl);
    await button(panel, "Save").click();
    await sees(panel, /Saved[^]*Expires/);
  };
  const minutesLeft = async (key) => {
    const seconds = Number((await cluster(`redis TTL ${key}`)).slice(1));
    return seconds === -1 ? "none" : Math.round(seconds / 60);
  };

  for (const namespace of ["default", "cart"]) {
    await api(1, "PUT", `/v1/kv/${namespace}/permanent`, "old");
    await redis(`SELECT ${namespace}`);
    await redis("SET timed old PXAT 4000000000000");
    await api(1, "PATCH", `/v1/namespaces/${namespace}`, { policies: { ttl_ms: "3h" } });
    await eventually(async () => {
      await redis("SET probe x");
      assert.equal(await minutesLeft("probe"), 180);
    });

    for (const [ttl, left] of [["", "none"], ["none", "none"], ["1h", 60], ["", 60], ["none", "none"]]) {
      await show(namespace, "permanent");
      await button(panel, "Edit").click();
      await save(ttl);
      assert.equal(await minutesLeft("permanent"), left, `${namespace}: "${ttl}"`);
    }
    await show(namespace, "timed");
    await button(panel, "Edit").click();
    await save("");
    await redis("PEXPIRETIME timed", ":4000000000000");

    for (const [ttl, left] of [["none", "none"], ["", 180]]) {
      await button(page, "New key").click();
      await sees(panel, /default time to live of 3 h/);
      await panel.getByLabel("Key", { exact: true }).fill(`new${ttl}`);
      await save(ttl);
      assert.equal(await minutesLeft(`new${ttl}`), left, `${namespace}: new, "${ttl}"`);
    }
  }
});
