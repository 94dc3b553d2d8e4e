// Collections are listed with their type, shown a page at a time as text, edited and searched.
// The Redis connection and its slow requests then appear in the console of another store.
"use strict";

const { assert, button, card, cluster, inspect, link, run, sees } = require("./harness.js");

const MARKUP = "<img/src=x/onerror=window.pwned=1>";

async function editElements(page) {
  const [list, panel, dialog] = [card(page, "Keys"), card(page, "Selected key"), page.getByRole("dialog")];
  const press = (text, name) => button(panel.getByRole("row").filter({ hasText: text }), name).click();
  const save = async (inputs) => {
    for (const [name, text] of Object.entries(inputs)) await dialog.getByRole("textbox", { name }).fill(text);
    await button(dialog, "Save").click();
  };
  const remove = async (text) => {
    await press(text, "Delete");
    await button(dialog, "Delete").click();
    await sees(panel, /Deleted/);
  };
  const gives = async (command, reply) => {
    await dialog.waitFor({ state: "detached" });
    assert.equal(await cluster(`redis ${command}`), reply);
  };

  // The list is on its second page.
  await press("item26", "Edit");
  await save({ Value: "item0" });
  await gives("LINDEX list 26", '"item0"');
  await remove("item0");
  await gives("LPOS list item0 COUNT 0", "[:0]");

  await cluster("redis HSETEX hash PXAT 4000000000000 FIELDS 1 token old");
  await link(list, "hash").click();
  await press(/token.*expires/, "Edit");
  await cluster("redis HSETEX hash KEEPTTL FIELDS 1 token theirs");
  await save({ Value: "mine" });
  await sees(dialog, /Someone else changed/);
  await inspect(page, "element");
  await button(dialog, "Cancel").click();
  await press(/token.*theirs/, "Edit");
  await save({ Value: "mine" });
  await gives("HGET hash token", '"mine"');
  await gives("HPEXPIRETIME hash FIELDS 1 token", "[:4000000000000]");

  await link(list, "zset").click();
  await press("1.5", "Edit");
  await save({ Score: "high" });
  await sees(dialog, /not a valid float/);
  await save({ Score: "2" });
  await gives("ZSCORE zset member", '"2"');
  await remove(/member/);
  await sees(panel, /does not exist/);

  await link(list, "set").click();
  await button(panel, "Add element").click();
  await save({ Member: "new" });
  await gives("SMEMBERS set", '["member", "new"]');

  await link(list, "stream").click();
  await remove("ada");
  await gives("XLEN stream", ":0");
  await sees(panel, /Elements\s+0/);
  await button(panel, "Delete key").click();
  await button(dialog, "Delete").click();
  await sees(panel, /does not exist/);
}

async function search(page) {
  const results = card(page, "Results");
  await cluster(`redis MSET ${Array.from({ length: 2500 }, (_, number) => `many:${number} ${"v".repeat(number === 999 ? 9000 : 1)}`).join(" ")}`);
  for (const [change, text] of [
    [() => page.getByLabel("Pattern").fill("*y:99[89]"), /Examined 2,503 keys\.[^]*Expires\s+many:998\s+string\s+1 B\s+never\s+many:999/],
    [() => page.getByLabel("Pattern").fill("*"), /2,000 keys so far[^]*Continue/],
    [() => page.getByLabel("largest").check(), /Expires\s+many:999\s+string\s+8.8 KiB\s+never\s+list\s+list\s+30\s+about/],
    [() => page.getByLabel("Type").selectOption("set"), /Expires\s+set\s+set\s+2\s+about \d+ B\s+never\s*$/],
  ]) {
    await change();
    await button(page, "Search").click();
    await sees(results, text);
  }
  await inspect(page, "search");
  await link(results, "set").click();
  await sees(card(page, "Selected key"), /Elements\s+2/);
}

run(async (open) => {
  await cluster(`redis RPUSH list ${Array.from({ length: 30 }, (_, number) => `item${number}`).join(" ")}`);
  await cluster(`redis HSET hash ${MARKUP} ${MARKUP}`);
  await cluster("redis SADD set member");
  await cluster("redis ZADD zset 1.5 member");
  await cluster("redis XADD stream 1-1 name ada");
  await cluster("redis XGROUP CREATE stream workers 0");
  const page = await open(1, "/ui/namespaces/default/keys");
  const [list, panel, feed] = [card(page, "Keys"), card(page, "Selected key"), card(page, "Live changes")];
  await sees(list, /hash, 1 element[^]*list, 30 elements/);

  for (const [key, text] of [["set", /Member\s+Actions\s+member/], ["zset", /member\s+1\.5/], ["stream", /entry\s+1-1\s+name = ada[^]*workers/], ["hash", /<img[^]*<img/]]) {
    await link(list, key).click();
    await sees(panel, text);
  }
  assert.equal(await page.locator("main img").count(), 0);

  await link(list, "list").click();
  await sees(panel, /Elements\s+30[^]*item0[^]*item24\s+Edit\s+Delete\s+Page 1/);
  await button(panel, "Next").click();
  await sees(panel, /Actions\s+item25[^]*item29[^]*Page 2/);
  await inspect(page, "collection");

  // A live change keeps the page.
  await page.getByLabel("Follow changes").check();
  await sees(feed, /Waiting for changes/);
  await cluster("redis RPUSH list last");
  await sees(feed, /list, 31 elements/);
  await sees(panel, /item29[^]*last[^]*Page 2/);
  await page.getByLabel("Follow changes").uncheck();
  await editElements(page);
  await search(await open(2, "/ui/namespaces/default/search"));
  await page.getByLabel("Follow changes").check();
  await link(list, "list").click();
  await cluster("redis SET list plain");
  await sees(panel, /plain[^]*Edit/);

  await button(page, "New key").click();
  await panel.getByLabel("Key", { exact: true }).fill("set");
  await button(panel, "Save").click();
  await sees(panel, /already exists/);

  await cluster(`redis CLIENT SETNAME ${MARKUP}`);
  await cluster(`redis EVAL_RO while(1)do\tend 1 ${MARKUP}`);
  const other = await open(2, "/ui/slow-requests");
  await sees(card(other, "Requests"), /\s1\s+[\d.]+ m?s\s+resp eval_ro\s+\w+\s+default\s+<img[^]*execution \d[^]*<img/);
  assert.equal(await other.locator("main img").count(), 0);
  await inspect(other, "slow-requests");
  await cluster("kill 3");
  await link(other, "Clients").click();
  await sees(other.locator("main"), /Connections of store 3 may be missing[^]*<img\S+\s+1\s+default\s+default\s+eval_ro/);
  assert.equal(await other.locator("main img").count(), 0);
  await inspect(other, "clients");
});
