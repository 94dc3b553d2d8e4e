// The events page while a store dies, with its filters and in another time zone.
"use strict";

const { api, assert, button, card, cluster, inspect, link, run, sees } = require("./harness.js");

run(async (open) => {
  await api(1, "POST", "/v1/namespaces", { name: "shop" });
  const page = await open(1, "/ui/");
  await link(page, "Events").click();
  const log = card(page, "Event log");
  await sees(log, /namespace shop was created[^]*cluster\.created/);
  await cluster("kill 3");
  await sees(log, /Events of store 3 may be missing[^]*warning\s+store\.unreachable\s+store 3 has not responded/);
  await inspect(page, "events");

  await page.getByRole("textbox", { name: "Namespace" }).fill("shop");
  await button(page, "Filter").click();
  await page.waitForURL(/\?namespace=shop$/);
  await sees(log, /namespace shop was created/);
  assert.equal(await log.getByRole("rowheader").count(), 1);

  await page.getByRole("button", { name: "Time zone" }).click();
  await page.getByRole("dialog").getByRole("combobox").selectOption("Asia/Tokyo");
  await button(page, "Apply").click();
  await sees(log, /GMT\+9\s+info\s+namespace\.created/);
});
