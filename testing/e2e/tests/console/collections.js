// Collections are listed with their type, shown a page at a time as text, and never edited as strings.
// The Redis connection and its slow requests then appear in the console of another store.
"use strict";

const { assert, button, card, cluster, inspect, link, run, sees } = require("./harness.js");

const MARKUP = "<img/src=x/onerror=window.pwned=1>";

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

  for (const [key, text] of [["set", /Member\s+member/], ["zset", /member\s+1\.5/], ["stream", /entry\s+1-1\s+name = ada[^]*workers/], ["hash", /<img[^]*<img/]]) {
    await link(list, key).click();
    await sees(panel, text);
  }
  assert.equal(await page.locator("main img").count(), 0);
  assert.equal(await button(panel, "Edit").count(), 0);

  await link(list, "list").click();
  await sees(panel, /Elements\s+30[^]*item0[^]*item24\s+Page 1/);
  await button(panel, "Next").click();
  await sees(panel, /Value\s+item25[^]*item29\s+Page 2/);
  await inspect(page, "collection");

  // A live change keeps the page.
  await page.getByLabel("Follow changes").check();
  await sees(feed, /Waiting for changes/);
  await cluster("redis RPUSH list last");
  await sees(feed, /list, 31 elements/);
  await sees(panel, /item29\s+last\s+Page 2/);
  await cluster("redis SET list plain");
  await sees(panel, /plain[^]*Edit/);

  await button(page, "New key").click();
  await panel.getByLabel("Key", { exact: true }).fill("set");
  await button(panel, "Save").click();
  await sees(panel, /holds a set/);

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
