// Browsing by folder, viewing, editing, deleting and following keys, including markup and binary data.
"use strict";

const { api, assert, button, card, cluster, eventually, inspect, link, run, sees } = require("./harness.js");

const MARKUP = '<img src=x onerror="window.pwned=1"></a><script>window.pwned=1</script>';
const put = (key, value) => api(1, "PUT", `/v1/kv/default/${key}`, value);
const get = (key) => api(1, "GET", `/v1/kv/default/${key}`);

run(async (open) => {
  const page = await open(1, "/ui/namespaces/default/keys");
  const [list, panel, feed, dialog] = [card(page, "Keys"), card(page, "Selected key"), card(page, "Live changes"), page.getByRole("dialog")];
  const area = panel.getByRole("textbox", { name: "Value" });
  const filter = async (prefix) => {
    await page.getByLabel("Key prefix").fill(prefix);
    await page.keyboard.press("Enter");
  };
  await sees(list, /no keys yet/);

  for (let number = 10; number < 40; number++) await put(`user/${number}`, `{"id":12345678901234567890,"tags":[],"name":"a, {b}"}`);
  // The first page of user/ ends with the folder 34:.
  await api(1, "DELETE", "/v1/kv/default/user/34");
  for (const key of ["user/34:cart/a", "user/34:cart/b", "user/34:name", "user", "x%FF:1"]) await put(key, "x");
  await filter("");
  await sees(list, /Expires\s+user\s+never\s+user\/\s+x\\xff:\s*$/);
  await link(list, "x\\xff:").click();
  await sees(list, /Expires\s+1\s+never\s*$/);
  await page.goBack();
  await link(list, "user/").click();
  await link(list, "34:").click();
  await sees(list, /default\s+user\/\s+34:\s+Key\s+Expires\s+cart\/\s+name\s+never\s*$/);
  await inspect(page, "keys-folders");
  await page.getByLabel("Folders").selectOption(":");
  await page.reload();
  await sees(list, /default\s+user\/34:\s+Key\s+Expires\s+cart\/a\s+never\s+cart\/b/);
  await page.getByLabel("Folders").selectOption("/:");
  await link(list, "user/").click();
  await sees(list, /Expires\s+10[^]*33\s+never\s+34:\s+Page 1/);
  await button(list, "Next").click();
  await sees(list, /Expires\s+35[^]*39\s+never\s+Page 2/);
  await link(list, "36").click();
  await sees(panel, /{\n {2}"id": 12345678901234567890,\n {2}"tags": \[\],\n {2}"name": "a, {b}"\n}/);
  await button(panel, "Hex").click();
  await sees(panel, /000000 {2}7b 22 69 64/);
  await page.reload();
  await sees(panel, /user\/36[^]*12345678901234567890/);

  // A concurrent write wins, and the draft stays.
  await button(panel, "Edit").click();
  await area.fill("mine");
  await page.route("**/edits/default/user%2f36", (route) => put("user/36", "theirs").then(() => route.continue()), { times: 1 });
  await button(panel, "Save").click();
  await sees(panel, /Someone else changed this key/);
  assert.equal((await get("user/36")).text, "theirs");
  assert.equal(await area.inputValue(), "mine");
  await inspect(page, "keys-editing");
  await button(panel, "Cancel").click();
  await button(dialog, "Discard").click();
  await sees(panel, /theirs/);

  // By keyboard alone: create a key, then delete it.
  const press = async (name, key = "Tab") => {
    for (let presses = 0; !(await page.evaluate((name) => document.activeElement.innerText === name, name)); presses++) {
      assert(presses < 80, `${name} cannot be reached`);
      await page.keyboard.press(key);
    }
    await page.keyboard.press("Enter");
  };
  await press("New key", "Shift+Tab");
  await page.keyboard.type("00");
  await page.keyboard.press("Tab");
  await page.keyboard.type("typed");
  await press("Save");
  await sees(panel, /Saved[^]*typed/);
  await press("Delete");
  await page.keyboard.press("Enter");
  await dialog.waitFor({ state: "detached" });
  assert.equal((await get("user/00")).text, "typed");
  await press("Delete");
  await dialog.waitFor();
  await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
  await sees(panel, /Deleted/);
  assert.equal((await get("user/00")).text, null);

  await button(page, "New key").click();
  await panel.getByLabel("Key", { exact: true }).fill("user/36");
  await button(panel, "Save").click();
  await sees(panel, /already exists/);
  await button(panel, "Cancel").click();
  await button(dialog, "Discard").click();

  await filter("");
  await page.getByLabel("Folders").selectOption("off");
  await link(list, "user/10").waitFor();
  await page.getByLabel("Follow changes").check();
  await sees(feed, /Waiting for changes/);
  await put(encodeURIComponent(MARKUP), MARKUP);
  await link(list, MARKUP).click();
  await eventually(async () => assert.equal(await panel.locator("pre").innerText(), MARKUP));
  await sees(feed, /<img src=x/);
  await button(panel, "Delete").click();
  await sees(dialog, /<script>/);
  assert.equal(await page.locator("main :is(img, script), dialog :is(img, script)").count(), 0);
  assert.equal(await page.evaluate(() => window.pwned), undefined);
  await page.keyboard.press("Escape");
  await inspect(page, "keys");

  // A live change keeps the format and the focus. A delete that it overtook says so.
  await button(panel, "Hex").click();
  await button(panel, "Delete").click();
  await put(encodeURIComponent(MARKUP), "AB");
  await sees(panel, /000000 {2}41 42/);
  await button(dialog, "Delete").click();
  await sees(panel, /Someone else changed this key/);
  assert.equal(await page.evaluate(() => document.activeElement.innerText), "Delete");

  await button(panel, "Edit").click();
  await panel.getByLabel("Time to live").fill("010");
  await button(panel, "Save").click();
  await sees(panel, /with a unit/);
  await button(panel, "Cancel").click();
  await button(dialog, "Discard").click();

  // Saving changes neither the bytes nor the expiry.
  for (const [key, name, value] of [["a%FF%00", "a\\xff\\x00", [0xff, 0, 1]], ["b%2F..%2F%3F%E2%80%AE", "b/../?\\u{202e}", "one\r\ntwo"], ["c%20", "c\\u{20}", "\ufeff\n é\n"]]) {
    await put(`${key}?ttl_ms=1h`, Buffer.from(value));
    const before = await get(key);
    await link(list, name).click();
    await sees(panel, new RegExp(before.headers.get("ETag").slice(1, -1)));
    await button(panel, "Edit").click();
    await button(panel, "Save").click();
    await eventually(async () => assert.notEqual((await get(key)).headers.get("ETag"), before.headers.get("ETag")));
    const after = await get(key);
    assert.deepEqual(after.bytes, Buffer.from(value));
    assert.equal(after.headers.get("FlareDB-Expires-At-Ms"), before.headers.get("FlareDB-Expires-At-Ms"));
  }

  // The feed resumes after a lost connection, with the changes made meanwhile.
  await cluster("isolate 1");
  await sees(feed, /Reconnecting/);
  await eventually(() => api(2, "PUT", "/v1/kv/default/meanwhile", "x"));
  await cluster("heal");
  await sees(feed, /meanwhile/);

  await page.goto(page.url().replace("default", "missing"));
  await sees(list, /missing/);
  await page.goto(page.url().replace("missing", "%3Cb%3E"));
  await sees(page.locator("main"), /not a namespace name/);
});
