// The items of a list move, and equal ones cannot be told apart by their value.
"use strict";

const { assert, button, inspect, run, sees } = require("./harness.js");
const { keysPage, redis } = require("./keys-page.js");

const numbered = (name, count) => Array.from({ length: count }, (_, number) => name + number).join(" ");

run(async (open) => {
  const page = await open(1, "/ui/");
  const { panel, dialog, show, row, remove } = keysPage(page);

  // A delete moves the items before it, so the second page then starts at another index.
  await redis(`RPUSH l ${numbered("i", 25)} a ok ok ok ok b ok ok ok ok c ${numbered("j", 46)}`);
  await show("default", "l");
  await button(panel, "Next").click();
  await sees(panel, /Page 2/);
  await remove(button(row(/^a/), "Delete"), /Deleted[^]*Elements\s+81/);
  await button(row(/^ok/).nth(5), "Edit").click();
  await dialog.getByRole("textbox").fill("second");
  await button(dialog, "Save").click();
  await sees(panel, /Saved/);
  await redis("LRANGE l 29 34", '["b", "ok", "second", "ok", "ok", "c"]');

  // A worker takes a job, and an equal one moves to its index.
  await redis("RPUSH queue retry retry mail retry retry");
  await show("default", "queue");
  await redis("LPOP queue");
  await remove(button(row("retry").first(), "Delete"), /changed this list[^]*nothing was deleted[^]*Elements\s+4/);
  await redis("LLEN queue", ":4");

  await button(row("retry").nth(1), "Edit").click();
  await dialog.getByRole("textbox").fill("mine");
  await redis("LPOP queue");
  await button(dialog, "Save").click();
  await sees(dialog, /changed this list[^]*nothing was written/);
  assert.equal(await dialog.getByRole("textbox").inputValue(), "mine");
  await redis("LRANGE queue 0 -1", '["mail", "retry", "retry"]');
  await sees(panel, /Elements\s+3/);
  await inspect(page, "item-refused");
});
