// An older write that arrives late changes a key, but not its version. A conflict's key can change too.
"use strict";

const { api, assert, button, cluster, eventually, inspect, run, sees } = require("./harness.js");
const { keysPage, redis } = require("./keys-page.js");

const base64 = (text) => Buffer.from(text).toString("base64");
const addField = (store, key, name, value) => api(store, "POST", `/v1/collections/cart/${key}`, { type: "hash", name_base64: base64(name), new_base64: base64(value) });
const increment = (store) => api(store, "POST", "/v1/txn/cart", { success: [{ increment: { key: "counter" } }] });

run(async (open) => {
  await api(1, "PUT", "/v1/kv/cart/counter", "0");
  await api(1, "PATCH", "/v1/namespaces/cart", { policies: { atomics: "local" } });
  await redis("SELECT cart");
  for (const key of ["hash", "contested"]) await redis(`HSET ${key} first 1`);
  await redis("WAIT 2 0", ":2");
  await eventually(() => api(3, "POST", "/v1/txn/cart", { success: [{ get: { key: "counter" } }] }));

  await cluster("isolate 3");
  await increment(3);
  await addField(3, "hash", "late", "1");
  await addField(3, "contested", "f", "lost");
  await api(3, "PUT", "/v1/kv/cart/text", "lost");
  const [hashPage, counterPage] = [await open(1, "/ui/"), await open(1, "/ui/")];
  const [hash, counter] = [keysPage(hashPage), keysPage(counterPage)];
  for (const command of ["INCR counter", "HSET hash newest 1", "HSET contested f won", "SET text won"]) await redis(command);
  await hash.show("cart", "hash");
  await counter.show("cart", "counter");
  await cluster("heal");
  await eventually(async () => {
    await redis("HLEN hash", ":3");
    await redis("GET counter", '"2"');
  });
  await hash.remove(button(hash.panel, "Delete key"), /nothing was deleted[^]*late/);
  await counter.remove(button(counter.panel, "Delete"), /nothing was deleted[^]*\n2\n/);
  await hash.remove(button(hash.panel, "Delete key"), /Deleted/);
  await counter.remove(button(counter.panel, "Delete"), /Deleted/);

  const page = await open(1, "/ui/namespaces/cart/conflicts");
  const [main, dialog] = [page.locator("main"), page.getByRole("dialog")];
  const press = async (conflict, action) => {
    await button(conflict, `${action}…`).click();
    await button(dialog, action).click();
  };
  const conflicts = [["text", "SET text", "GET text"], ["contested", "HSET contested f", "HGET contested f"]];
  await eventually(async () => {
    await button(page, "Refresh").click();
    assert.equal(await page.getByRole("article").count(), 2);
  });
  for (const mode of ["eventual", "strong"]) {
    await api(1, "PUT", "/v1/namespaces/cart/mode", { mode });
    await eventually(async () => assert.equal((await api(1, "GET", "/v1/kv/cart/text")).headers.get("FlareDB-Mode"), mode));
    for (const [key, write, read] of conflicts) {
      const conflict = page.getByRole("article", { name: key });
      await redis(`${write} ${mode}-since`);
      await press(conflict, "Restore");
      await sees(main, /was not restored[^]*written since; to restore it anyway, repeat with overwrite/);
      await sees(conflict, new RegExp(`${mode}-since`));

      await page.route("**/restore", (route) => redis(`${write} ${mode}-unseen`).then(() => route.continue()), { times: 1 });
      await press(conflict, "Overwrite");
      await sees(main, /was not restored[^]*has changed since it was read/);
      await sees(conflict, new RegExp(`${mode}-unseen`));
      await redis(read, `"${mode}-unseen"`);
    }
  }
  await inspect(page, "restore-refused");
  for (const [key, , read] of conflicts) {
    const conflict = page.getByRole("article", { name: key });
    await press(conflict, "Overwrite");
    await conflict.waitFor({ state: "detached" });
    await redis(read, '"lost"');
  }
});
