// The members page during a join and after a backup, and a page whose store dies.
"use strict";

const { api, button, card, cluster, inspect, link, run, sees } = require("./harness.js");

run(async (open) => {
  const page = await open(1, "/ui/members");
  await sees(card(page, "Stores"), /Store 3\s+\S+\s+up\s+voter.*\d+\.\d+\.\d+.*free of/);
  await sees(card(page, "Backup"), /No full backup/);
  await cluster("backup");
  await sees(card(page, "Backup"), /last full backup was taken/);
  await cluster("stall a join");
  await sees(card(page, "Membership changes"), /Store 4 is joining[^]*does not respond/);
  await inspect(page, "members");
  await api(1, "DELETE", "/v1/members/4?accept_missing=true");
  await sees(card(page, "Stores"), /Store 4\s+\S+\s+removed/);

  for (let number = 10; number < 40; number++) await api(1, "POST", "/v1/namespaces", { name: `tenant-${number}` });
  await link(page, "Overview").click();
  const namespaces = card(page, "Namespaces");
  await sees(namespaces, /1 to 25 of 3\d/);
  await button(namespaces, "Next").click();
  await sees(namespaces, /tenant-39/);
  await page.getByLabel("Filter").fill("nant-17");
  await sees(namespaces, /Mismatches\s+tenant-17[^-]*$/);

  await cluster("kill 1");
  await sees(page.getByRole("alert"), /does not respond[^]*stale, from/);
  await inspect(page, "overview-store-down");
  await cluster("restart 1");
  await page.getByRole("alert").waitFor({ state: "detached" });
});
