// A browser's EventSource keeps reconnecting to a store without a quorum, and then misses no change.
"use strict";

const { api, assert, cluster, eventually, run } = require("./harness.js");

run(async (open) => {
  const page = await open(3, "/ui/members");
  const received = await page.evaluateHandle(() => {
    /** @type {{ keys: string[], problems: number, isStarted: boolean }} */
    const received = { keys: [], problems: 0, isStarted: false };
    const source = new EventSource("/v1/watch/default");
    source.addEventListener("problem", () => received.problems++);
    source.addEventListener("message", ({ data }) => {
      received.isStarted = true;
      for (const { key } of JSON.parse(data).events) received.keys.push(key);
    });
    return received;
  });
  await eventually(async () => assert((await received.jsonValue()).isStarted));

  // The first problem ends the open stream, and the second answers a reconnection.
  await cluster("isolate 3");
  await eventually(async () => assert((await received.jsonValue()).problems >= 2));
  await eventually(() => api(1, "PUT", "/v1/kv/default/meanwhile", "x"));
  await cluster("heal");
  await eventually(async () => assert((await received.jsonValue()).keys.includes("meanwhile")));
});
