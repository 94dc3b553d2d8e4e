// A partition, conflicting writes, healing, a restore, and a switch in each direction.
"use strict";

const { api, assert, button, card, cluster, eventually, inspect, link, run, sees } = require("./harness.js");

const valueAt = async (store, key) => (await api(store, "GET", `/v1/kv/cart/${key}`)).text;

run(async (open) => {
  await api(1, "PUT", "/v1/kv/default/greeting", "hello");
  const page = await open(1, "/ui");
  const links = () => page.locator(".link").evaluateAll((lines) => lines.map((line) => line.classList[1]));
  await sees(card(page, "Stores"), /leader/);
  await eventually(async () => assert.deepEqual(await links(), ["up", "up", "up"]));
  await sees(card(page, "Stores"), /Link between stores 1 and 2: [\d.]+ ms/);
  await eventually(async () => {
    await api(2, "GET", "/v1/kv/default/greeting");
    assert.match(await card(page, "Requests").innerText(), /reads [1-9][^]*p99 \d/);
  });

  await cluster("isolate 3");
  await sees(card(page, "Health"), /Degraded[^]*Store 3 at \S+ is unreachable[^]*start it again/);
  await eventually(async () => assert.deepEqual(await links(), ["up", "broken", "broken"]));
  for (const key of ["alice", "bob"]) {
    await api(3, "PUT", `/v1/kv/cart/${key}?ttl_ms=${key === "bob" ? "1h" : 0}`, `{"owner":"${key}","items":["tea"]}`);
    await api(1, "PUT", `/v1/kv/cart/${key}`, `{"owner":"${key}","items":["coffee","milk"]}`);
  }
  await sees(page.getByRole("row", { name: "cart" }), /eventual\s+2\s.*2 writes/);
  await inspect(page, "overview");

  const minority = await open(3, "/ui/");
  await sees(card(minority, "Health"), /No quorum[^]*Stale data\. Store 3 has no quorum/);
  await inspect(minority, "overview-without-quorum");
  await link(minority, "default").click();
  await sees(minority.locator("main"), /Policies and quota use need a quorum/);
  await sees(card(minority, "Replication lag"), /Store 1\s+unreachable/);
  await link(minority, "Keys").click();
  await button(minority, "Read this store's copy").click();
  await sees(card(minority, "Keys"), /may be stale/);
  await minority.close();

  await link(page, "cart").click();
  await sees(card(page, "Replication lag"), /Store 3\s+unreachable.*\s+2 writes/);
  await sees(card(page, "Modes"), /Store 1\s+eventual\s+eventual/);
  await sees(card(page, "Policies"), /Durability\s+sync\s+Atomics while eventual\s+reject/);
  await api(1, "PATCH", "/v1/namespaces/cart/quota", { max_keys: 10 });
  await sees(card(page, "Quota"), /2 of 10/);
  await inspect(page, "namespace");
  const dialog = page.getByRole("dialog");
  await button(page, "Switch to strong…").click();
  await sees(dialog, /would fail[^]*3/);
  assert(await button(dialog, "Switch to strong").isDisabled());
  await page.keyboard.press("Escape");

  await cluster("heal");
  await sees(card(page, "Replication lag"), /Store 3\s+reachable\s+0 writes\s+–\s+2\s+2/);
  await link(page, "Conflicts").click();
  const [alice, bob] = ["alice", "bob"].map((key) => page.getByRole("article", { name: key }));
  await sees(alice, /Winning value[^]*store 1[^]*coffee[^]*Losing value[^]*store 3[^]*tea/);
  await inspect(page, "conflicts");

  await button(alice, "Restore…").click();
  await button(dialog, "Cancel").click();
  assert.match(await valueAt(1, "alice"), /coffee/);
  await button(alice, "Restore…").click();
  await button(dialog, "Restore").click();
  await alice.waitFor({ state: "detached" });
  await eventually(async () => assert.match(await valueAt(2, "alice"), /tea/));

  // A restore does not overwrite a value that the user has not seen.
  await api(1, "PUT", "/v1/kv/cart/bob", "newer");
  await button(bob, "Restore…").click();
  await sees(dialog, /expires on .* the key disappears then/);
  await button(dialog, "Restore").click();
  await sees(page.locator("main"), /was not restored[^]*Current value[^]*newer/);

  // A feed keeps running through the switches.
  const keys = await open(2, "/ui/namespaces/cart/keys");
  await keys.getByLabel("Follow changes").check();
  await sees(card(keys, "Live changes"), /Waiting for changes/);
  await link(page, "Summary").click();
  for (const [mode, result] of [["strong", /cart is now strong\. Writes paused for [\d.,]+ m?s/], ["eventual", /cart is now eventual/]]) {
    await button(page, `Switch to ${mode}…`).click();
    await sees(dialog, /no obstacles[^]*Estimated write pause/);
    await sees(dialog, /would affect \d+ operations of the last/);
    await sees(dialog.getByRole("row", { name: "Plain writes" }), mode === "strong" ? /\d+\s+Fail on a store that cannot reach a quorum/ : /\d+\s+The last write wins/);
    assert.notEqual(JSON.parse((await api(1, "GET", "/v1/namespaces/cart/mode")).text).target, mode);
    if (mode === "strong") await inspect(page, "switch-plan");
    await button(dialog, `Switch to ${mode}`).click();
    await sees(dialog, result);
    assert.equal(await dialog.locator(".phases .finished").count(), mode === "strong" ? 4 : 2);
    if (mode === "strong") await inspect(page, "switch-done");
    await button(dialog, "Close").click();
    assert.equal((await api(1, "PUT", `/v1/kv/cart/while-${mode}`, "x")).headers.get("FlareDB-Mode"), mode);
    await sees(card(keys, "Live changes"), new RegExp(`while-${mode}`));
    const overview = await open(1, "/ui/");
    await link(overview, "1 conflict").waitFor();
    // The stores declare cart as eventual.
    await sees(overview.getByRole("row", { name: "cart" }), mode === "strong" ? /conflict\s+stores 1, 2, 3/ : /conflict\s+none/);
    await overview.close();
  }

  await link(page, "Conflicts").click();
  await button(bob, "Dismiss…").click();
  await button(dialog, "Dismiss").click();
  await sees(page.locator("main"), /No conflicts/);
  assert.equal(await valueAt(1, "bob"), "newer");
});
