// The members page during a join and after a backup, time zones, a new namespace, a page whose store dies, and the charts' history.
"use strict";

const { api, assert, button, card, cluster, eventually, inspect, link, run, sees } = require("./harness.js");

run(async (open) => {
  const page = await open(1, "/ui/members");
  await sees(card(page, "Stores"), /Store 3\s+\S+\s+up\s+voter.*\d+\.\d+\.\d+.*\d+%\s+\d+ MiB of [\d.,]+ .iB[^]*free of/);
  await sees(card(page, "CPU and memory"), /CPU[^]*Store 3 \d+%[^]*memory[^]*Store 3 \d+ MiB/);
  await sees(card(page, "Stores"), /Store 1\s+\S+\s+up\s+voter.*, Redis primary/);
  await sees(card(page, "Backup"), /No full backup/);
  await cluster("backup");
  await sees(card(page, "Backup"), /last full backup was taken/);

  await page.getByRole("button", { name: "Time zone" }).click();
  await page.getByLabel("Show times in").selectOption("Asia/Tokyo");
  await button(page, "Apply").click();
  await button(page, "Time zone: Asia/Tokyo").waitFor();
  const inTokyo = (unixMs) => new Date(Number(unixMs) + 9 * 3_600_000).toLocaleTimeString("en-US", { timeZone: "UTC" }).replace(/\s/, "\\s") + " GMT\\+9";
  await sees(card(page, "Backup"), new RegExp(inTokyo(JSON.parse((await api(1, "GET", "/v1/status")).text).last_backup_ms)));

  await cluster("stall a join");
  await sees(card(page, "Membership changes"), /Store 4 is joining[^]*does not respond/);
  await inspect(page, "members");
  await api(1, "DELETE", "/v1/members/4?accept_missing=true");
  await sees(card(page, "Stores"), /Store 4\s+\S+\s+removed/);

  for (let number = 10; number < 40; number++) await api(1, "POST", "/v1/namespaces", { name: `tenant-${number}` });
  // A store's advice has its times in UTC.
  const { token } = JSON.parse((await api(1, "POST", "/v1/tokens", { name: "brief", grants: ["monitor"], ttl_ms: 1 })).text);
  await link(page, "Tokens").click();
  await sees(page.locator("main"), new RegExp(`Auth is off[^]*brief[^]*${inTokyo(token.expires_at_ms)} expired`));
  await link(page, "Overview").click();
  await sees(card(page, "Health"), new RegExp(`brief expired.*${inTokyo(token.expires_at_ms)}`));
  await cluster("report s3://b/prod");
  await sees(card(page, "Archives"), /s3:\/\/b\/prod\s+all\s+1 s\s+[\d,]+ days/);
  await sees(card(page, "Health"), /flaredb backup forget s3:/);
  const namespaces = card(page, "Namespaces");
  await sees(namespaces, /1 to 25 of 3\d/);
  await button(namespaces, "Next").click();
  await sees(namespaces, /tenant-39/);
  await page.getByLabel("Filter").fill("nant-17");
  await sees(namespaces, /Mismatches\s+tenant-17[^-]*$/);

  const dialog = page.getByRole("dialog");
  const create = async (name, ttl) => {
    await dialog.getByLabel("Name").fill(name);
    await dialog.getByLabel("Default time to live").fill(ttl);
    await button(dialog, "Create").click();
  };
  await button(page, "New namespace").click();
  await create("tenant-17", "");
  await sees(dialog, /tenant-17 already exists/);
  await create("sessions", "3 moons");
  await sees(dialog, /not a time to live/);
  await inspect(page, "new-namespace");
  await dialog.getByLabel("Mode").selectOption("eventual");
  await dialog.getByLabel("Atomics").selectOption("local");
  await dialog.getByLabel("Reads while strong").selectOption("lease");
  await create("sessions", "90s");
  await page.waitForURL("**/namespaces/sessions");
  const { mode, policies } = JSON.parse((await api(1, "GET", "/v1/namespaces/sessions")).text);
  assert.deepEqual([mode, policies.ttl_ms, policies.atomics, policies.reads], ["eventual", "90000", "local", "lease"]);
  await link(page, "Overview").click();
  await sees(namespaces, /sessions\s+eventual/);

  await cluster("kill 1");
  await sees(page.getByRole("alert"), /does not respond[^]*stale, from .* GMT\+9/);
  await inspect(page, "overview-store-down");
  await cluster("restart 1");
  await page.getByRole("alert").waitFor({ state: "detached" });

  // A real response, extended to an hour in which each store had a burst of 100 reads a second.
  const history = await eventually(async () => {
    const found = JSON.parse((await api(1, "GET", "/v1/history")).text);
    assert(found.stores.length === 3 && found.stores[1].samples.length > 1, "store 2 has finished an interval");
    return found;
  });
  const [sample] = history.stores[1].samples;
  const samples = Array.from({ length: 360 }, (_, index) => ({
    ...sample,
    time_ms: String(sample.time_ms - (359 - index) * 10_000),
    duration_ms: "10000",
    ...(index > 100 && index < 130 ? { reads: "1000", latency_us: { 51200: "1000" } } : { reads: "20", latency_us: { 800: "20" } }),
  }));
  await page.route("**/v1/history", (route) => route.fulfill({ json: { ...history, stores: history.stores.map((store) => ({ ...store, samples })) } }));
  await page.reload();
  await sees(card(page, "Requests"), /400\/s[^]*60 ms/);
  await button(page, "15 min").click();
  await sees(card(page, "Requests"), /\s10\/s[^]*\s1 ms/);
});
