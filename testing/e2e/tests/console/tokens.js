// Signing in, managing tokens, and what tokens with few grants can see and do.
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
  await link(page, "Tokens").click();
  await sees(main, /needs a token with the grant root/);
  await link(page, "Overview").click();
  await sees(card(page, "Namespaces"), /cart/);
  assert.doesNotMatch(await main.innerText(), /default/);
  assert.equal(await button(page, "New namespace").count(), 0);
  await inspect(page, "overview-read-only");

  await cluster("revoke reader");
  await sees(main, /Sign in[^]*unknown or revoked/);
  assert.doesNotMatch(await main.innerText(), /cart/);
  await signIn(await cluster("token watcher monitor"));
  await sees(card(page, "Stores"), /Store 3/);
  await link(page, "cart").click();
  await link(page, "Keys").click();
  await sees(page.getByRole("alert"), /needs the grant read:cart/);

  const [tokens, dialog] = [card(page, "Tokens"), page.getByRole("dialog")];
  const statusWith = (secret) => page.evaluate(async (secret) => (await fetch("/v1/auth", { headers: { Authorization: `Bearer ${secret}` } })).status, secret);
  const takeSecret = async () => {
    const secret = await dialog.locator("pre").innerText();
    await button(dialog, "Done").click();
    // A closed dialog loses its role before its `close` event removes it.
    await page.locator("dialog").waitFor({ state: "detached" });
    assert(!(await page.content()).includes(secret));
    return secret;
  };
  const rotate = async (name, overlap) => {
    await button(tokens, `Rotate ${name}`).click();
    await dialog.getByLabel("The old secret").selectOption(overlap);
    await button(dialog, "Rotate").click();
  };
  const revoke = async (name) => {
    await button(tokens, `Revoke ${name}`).click();
    await button(dialog, "Revoke").click();
  };
  await link(page, "Tokens").click();
  await button(page, "Sign out").click();
  const operator = await cluster("token operator root");
  await signIn(operator);
  await button(page, "New token").click();
  await dialog.getByLabel("Name").fill("app");
  await dialog.getByLabel("Grants").fill("read:cart/mine/*");
  await dialog.getByLabel("Expires").selectOption("90d");
  await button(dialog, "Create").click();
  await sees(dialog, /a prefix has no wildcards/);
  await inspect(page, "new-token");
  await dialog.getByLabel("Grants").fill("read:cart/mine/\n\nwrite:cart/<b>:a:\nread:cart/mine/1");
  await button(dialog, "Create").click();
  await sees(tokens, /app\s+read:cart\/mine\/\s+write:cart\/<b>:a:/);
  await inspect(page, "token-secret");
  const first = await takeSecret();
  await rotate("app", "1h");
  const second = await takeSecret();
  assert.deepEqual([await statusWith(first), await statusWith(second)], [200, 200]);
  await sees(tokens, /Old secret/);
  await inspect(page, "tokens");

  // The secret is not lost with the response.
  await page.route(/\/rotate/, (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await rotate("app", "0");
  await sees(page.getByRole("alert"), /may have been applied/);
  const third = await takeSecret();
  assert.deepEqual([await statusWith(second), await statusWith(third)], [401, 200]);

  // Prefix grants are the folders that a token starts from.
  const limited = await open(2, "/ui/namespaces/cart/keys");
  await limited.getByLabel("Token").fill(third);
  await limited.keyboard.press("Enter");
  const keys = card(limited, "Keys");
  await sees(keys, /only these prefixes[^]*Expires\s+<b>:a:\s+mine\/\s*$/);
  await link(keys, "mine/").click();
  await sees(keys, /Expires\s+1\s+never/);
  await link(keys, "cart").click();
  await link(keys, "<b>:a:").click();
  await link(keys, "<b>:").click();
  await sees(keys, /only these prefixes[^]*Expires\s+a:\s*$/);
  await limited.close();

  await rotate("operator", "0");
  await takeSecret();
  assert.equal(await statusWith(operator), 401);

  // Another token has taken the name of the listed one.
  await cluster("revoke app");
  const successor = await cluster("token app read:cart");
  await rotate("app", "0");
  await sees(dialog, /Another token has taken the name app/);
  await button(dialog, "Cancel").click();
  await revoke("app");
  await sees(main, /Another token has taken the name app[^]*app\s+read:cart\s/);
  assert.equal(await statusWith(successor), 200);

  await revoke("app");
  await sees(main, /Revoked app[^]*Actions\s+operator/);
  assert.equal(await statusWith(successor), 401);
  await revoke("operator");
  await sees(main, /Sign in/);
  await signIn(await cluster("root token"));
  await revoke("root");
  await sees(page.getByRole("alert"), /last one with the root grant/);
});
