// Placement: a new namespace with replicas, stores by zone, under-replication, and the pages of a large cluster.
"use strict";

const { api, assert, button, card, cluster, inspect, link, run, sees } = require("./harness.js");

run(async (open) => {
  const page = await open(1, "/ui/regions");
  await sees(page.locator("main"), /2 regions[^]*default\s+ok\s+all/);
  await link(page, "Overview").click();
  await button(page, "New namespace").click();
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("Name").fill("bank");
  await dialog.getByLabel("Replicas").fill("3");
  await button(dialog, "Create").click();
  await sees(card(page, "Policies"), /Replicas\s+3/);

  await cluster("kill 3");
  await link(page, "Overview").click();
  await sees(card(page, "Stores"), /Zone[^]*zone-2\s+3 unreachable[^]*3 regions:\s+3 under-replicated/);
  await sees(card(page, "Stores"), /Round trip\s+Lag\s+zone-0\s+zone-1\s+[\d.]+ [µm]?s[^]*zone-0\s+zone-2\s+no answer/);
  await link(page, "List the regions").click();
  await sees(card(page, "Regions"), /bank\s+under-replicated\s+3\s+1, 2, 3.*\s+store 3 is unavailable/);

  // The same responses, multiplied to 50 stores and 1,000 regions.
  const [status, list] = await Promise.all(["/v1/status", "/v1/regions"].map(async (path) => JSON.parse((await api(1, "GET", path)).text)));
  const times = (length, make) => Array.from({ length }, (_, index) => make(index + 1));
  status.stores = times(50, (id) => ({ ...status.stores[id === 7 ? 2 : 0], store_id: id, zone: ["a", "b", "<img src=x>"][id % 3] }));
  list.regions = times(1000, (id) => ({ ...list.regions[2], id: String(id), namespaces: [`n${id}`], unavailable: [], state: id === 900 ? "moving" : "ok" }));
  await page.route("**/v1/status", (route) => route.fulfill({ json: status }));
  await page.route("**/v1/regions", (route) => route.fulfill({ json: list }));
  await sees(card(page, "Regions"), /900\s+n900\s+moving[^]*\s2\s+n2\s[^]*\s10\s+n10\s[^]*1 to 25 of 1,000/);
  await inspect(page, "regions");
  await page.getByLabel("Filter").fill("n777");
  await sees(card(page, "Regions"), /Waiting for\s+777\s+n777[^]{0,80}$/);
  await link(page, "Overview").click();
  await sees(card(page, "Stores"), /<img src=x>[^]*7 unreachable/);
  assert.equal(await page.locator(".topology").count(), 0);
  await inspect(page, "overview-large");

  await page.unrouteAll();
  await cluster("restart 3");
  await button(page, "New namespace").click();
  await dialog.getByLabel("Name").fill("big");
  await dialog.getByLabel("Regions").selectOption("sharded");
  await button(dialog, "Create").click();
  await sees(card(page, "Policies"), /Sharded\s+yes/);
  for (const key of ["m", "<b>"]) await cluster(`split big ${key}`);
  const writing = setInterval(() => api(1, "PUT", "/v1/kv/big/z", "value").catch(() => {}), 100);
  await sees(card(page, "Key ranges"), /first key – <b>[^]*<b> – m[^]*m – last key\s+\d+\s+ok\s+1, 2, 3\s+Store \d\s+1\s+6 B\s+[1-9]/).finally(() => clearInterval(writing));
  assert.equal(await page.locator(".ranges rect").count(), 6);
  await sees(page.locator(".ranges"), /Size\s+0 B\s+0 B\s+6 B\s+Load\s+0\/s[^]*first key – <b>\s+region \d+\s+<b> – m/);
  await sees(card(page, "Key ranges"), /m – last key\s+region (\d+)\s+Largest: region \1, 6 B/);
  await inspect(page, "key-ranges");

  // The same ranges, as a token gets them that may read no key.
  const { regions } = JSON.parse((await api(1, "GET", "/v1/regions?namespace=big")).text);
  const hide = ({ position, start, end }) => ({ position, start_hidden: Boolean(start), end_hidden: Boolean(end) });
  await page.route(/v1\/regions/, (route) => route.fulfill({ json: { regions: regions.map((it) => ({ ...it, range: hide(it.range) })) } }));
  await sees(card(page, "Key ranges"), /first key – hidden key[^]*hidden key – hidden key[^]*hidden key – last key/);

  await page.unrouteAll();
  await link(page, "Overview").click();
  await button(page, "New namespace").click();
  await dialog.getByLabel("Name").fill("app");
  await dialog.getByLabel("Regions").selectOption("slots");
  await dialog.getByLabel("Shards", { exact: true }).fill("2");
  await button(dialog, "Create").click();
  await sees(card(page, "Policies"), /Sharded\s+by slot, into 2 shards/);
  await sees(card(page, "Shards"), /slots 0 – 8191[^]*slots 8192 – 16383\s+\d+\s+ok/);
});
