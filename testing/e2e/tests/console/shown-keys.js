// A key or an element that was replaced after it was shown is left as it is, in both modes.
"use strict";

const { api, assert, button, inspect, run, sees } = require("./harness.js");
const { keysPage, redis } = require("./keys-page.js");

const REFUSED = /Someone else changed[^]*nothing was deleted/;

run(async (open) => {
  const page = await open(1, "/ui/");
  const { panel, show, row, remove } = keysPage(page);
  for (const namespace of ["default", "cart"]) {
    await api(1, "PUT", `/v1/kv/${namespace}/text`, "old");
    await redis(`SELECT ${namespace}`);

    await redis("HSET replaced field value");
    await show(namespace, "replaced");
    await redis("SET replaced string");
    await remove(button(panel, "Delete key"), /nothing was deleted[^]*string/);
    await redis("GET replaced", '"string"');
    if (namespace === "default") await inspect(page, "delete-refused");

    // The other write arrives after the browser has sent its own.
    const overtake = (value) => page.route("**/v1/**", async (route) => {
      if (route.request().method() !== "GET") await api(1, "PUT", `/v1/kv/${namespace}/text`, value);
      await route.continue();
    });
    await show(namespace, "text");
    await overtake("first");
    await remove(button(panel, "Delete"), /nothing was deleted[^]*first/);
    await page.unrouteAll();
    await overtake("second");
    await button(panel, "Edit").click();
    await panel.getByRole("textbox", { name: "Value" }).fill("mine");
    await button(panel, "Save").click();
    await sees(panel, /nothing was written/);
    await page.unrouteAll();
    assert.equal(await panel.getByRole("textbox", { name: "Value" }).inputValue(), "mine");
    await redis("GET text", '"second"');
    await button(panel, "Cancel").click();
    await button(page.getByRole("dialog"), "Discard").click();
    await sees(panel, /second/);
    await remove(button(panel, "Delete"), /Deleted/);

    const types = [["HSET k one v", "HSET k two v", "HSET k three v", "HLEN"], ["SADD k one", "SADD k two", "SADD k three", "SCARD"], ["ZADD k 1 one", "ZADD k 2 two", "ZADD k 3 three", "ZCARD"]];
    if (namespace === "default") types.push(["XADD k 1-1 one v", "XADD k 2-1 two v", "XADD k 3-1 three v", "XLEN"]);
    for (const [one, two, three, count] of types) {
      await redis(one);
      await show(namespace, "k");
      for (const command of ["DEL k", one, two]) await redis(command);
      await remove(button(row("one"), "Delete"), /nothing was deleted[^]*two/);
      // Writes of other elements do not count, except for the whole key.
      await redis(three);
      await remove(button(row("one"), "Delete"), /Deleted[^]*three/);
      await redis(`${count} k`, ":2");
      await redis(one.replace("1-1", "4-1"));
      await remove(button(panel, "Delete key"), REFUSED);
      await sees(panel, /Elements\s+3/);
      await remove(button(panel, "Delete key"), /Deleted[^]*does not exist/);
    }
  }
});
