// Signing in, and what tokens with few grants can see and do.
"use strict";

const { assert, button, card, cluster, inspect, link, run, sees } = require("./harness.js");

run(async (open) => {
  const page = await open(1, "/ui/namespaces/cart/keys");
  const main = page.locator("main");
  const signIn = async (secret) => {
    await page.getByLabel("Token").fill(secret);
    await page.keyboard.press("Enter");
  };
  await signIn("fdb_wrong");
  await sees(page.getByRole("alert"), /unknown or revoked/);
  await inspect(page, "sign-in");

  await signIn(await cluster("token writer write:cart/mine"));
  await button(page, "New key").click();
  assert.equal(await page.getByLabel("Key prefix").inputValue(), "mine");
  await page.getByLabel("Key", { exact: true }).fill("theirs");
  await button(page, "Save").click();
  await sees(page.getByRole("alert"), /needs the grant/);
  await page.getByLabel("Key", { exact: true }).fill("mine/1");
  await page.getByRole("textbox", { name: "Value" }).fill("private");
  await button(page, "Save").click();
  await sees(main, /Saved/);
  await button(page, "Edit").click();
  await page.getByRole("textbox", { name: "Value" }).fill("draft");
  await cluster("revoke writer");
  await button(page, "Save").click();
  await sees(page.getByRole("alert"), /unknown or revoked/);
  assert.equal(await page.getByRole("textbox", { name: "Value" }).inputValue(), "draft");
  page.once("dialog", (leave) => leave.accept());
  await button(page, "Sign out").click();
  await page.getByLabel("Token").waitFor();
  assert.equal(await page.evaluate(() => sessionStorage.length + localStorage.length), 0);

  await signIn(await cluster("token reader read:cart"));
  await sees(card(page, "Selected key"), /private[^]*Read-only/);
  for (const name of ["New key", "Edit", "Delete"]) assert.equal(await button(page, name).count(), 0);
  assert.deepEqual(await page.context().cookies(), []);
  // Hidden buttons are not what protects the data.
  const status = await page.evaluate(async () => {
    const { request } = await import("/ui/static/lib/api.js");
    return request("/v1/kv/cart/mine%2F1", { method: "DELETE" }).catch((error) => error.problem.status);
  });
  assert.equal(status, 403);
  await link(page, "Summary").click();
  await sees(main, /Switching needs the grant admin:cart/);
  await link(page, "Members").click();
  await sees(main, /needs a token with the grant monitor/);
  await link(page, "Overview").click();
  await sees(card(page, "Namespaces"), /cart/);
  assert.doesNotMatch(await main.innerText(), /default/);
  await inspect(page, "overview-read-only");

  await cluster("revoke reader");
  await sees(main, /Sign in[^]*unknown or revoked/);
  assert.doesNotMatch(await main.innerText(), /cart/);
  await signIn(await cluster("token watcher monitor"));
  await sees(card(page, "Stores"), /Store 3/);
  await link(page, "cart").click();
  await link(page, "Keys").click();
  await sees(page.getByRole("alert"), /needs the grant read:cart/);
});
