// A store that is cut off serves old values of an eventual namespace, and its console says so.
"use strict";

const { api, assert, button, card, cluster, eventually, inspect, link, origin, run, sees } = require("./harness.js");

run(async (open) => {
  await api(1, "PUT", "/v1/kv/cart/alice", "tea");
  await eventually(async () => assert.equal((await api(3, "GET", "/v1/kv/cart/alice")).text, "tea"));
  const page = await open(3, "/");
  assert.equal(page.url(), `${origin(3)}/ui/`);
  await link(page, "cart").click();
  await link(page, "Keys").click();
  await link(page, "alice").click();
  await page.getByLabel("Follow changes").check();
  const isCurrent = () => eventually(async () => assert.doesNotMatch(await page.innerText("main"), /may be stale/));
  const [list, panel] = [card(page, "Keys"), card(page, "Selected key")];
  await sees(panel, /tea/);
  await isCurrent();

  // The open page notices by itself.
  await cluster("isolate 3");
  await api(1, "PUT", "/v1/kv/cart/alice", "coffee");
  await api(1, "PUT", "/v1/kv/cart/bob", "milk");
  await sees(list, /This list may be stale\. This store has not caught up with the other stores for [\d.]+ s/);
  await sees(panel, /This key may be stale[^]*tea/);
  await inspect(page, "stale-key");

  const other = await open(3, "/ui/namespaces/cart/keys?key=bob");
  await sees(card(other, "Selected key"), /may be stale[^]*does not exist/);
  await link(other, "alice").click();
  await button(other, "Edit").click();
  await sees(card(other, "Selected key"), /may be stale[^]*Save/);
  await other.close();

  await cluster("heal");
  await sees(panel, /coffee/);
  await isCurrent();
});
