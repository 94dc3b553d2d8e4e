// Times the console's pages in Chromium for `rdb-bench console`. Arguments: a store's origin, a namespace, and the number of rounds.
// A page counts as loaded once it shows its data, from the start of the navigation and with an empty cache.
"use strict";

const readline = require("node:readline");
const { chromium } = require("playwright-core");

const [origin, namespace, rounds] = process.argv.slice(2);
const replies = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();

const PAGES = {
  overview: ["/ui/", ".topology, tbody", 2],
  namespace: [`/ui/namespaces/${namespace}`, "tbody, .facts", 4],
  keys: [`/ui/namespaces/${namespace}/keys`, "tbody", 1],
  conflicts: [`/ui/namespaces/${namespace}/conflicts`, ".card", 1],
  members: ["/ui/members", "tbody", 1],
};

/** Resolves to the page's age in milliseconds once `selector` matches `count` elements. */
async function shown(page, selector, count) {
  const check = ([selector, count]) => document.querySelectorAll(selector).length === count && performance.now();
  return (await page.waitForFunction(check, [selector, count])).jsonValue();
}

async function measure(name, sample) {
  const times = [];
  for (let round = 0; round < Number(rounds); round++) times.push(await sample());
  times.sort((one, other) => one - other);
  console.log(`${name}: median ${times[times.length >> 1].toFixed(0)} ms, worst ${times.at(-1).toFixed(0)} ms`);
}

/** Has the benchmark change the network. */
async function network(command) {
  console.log(command);
  await replies.next();
}

async function main() {
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM });
  for (const [name, [path, selector, count]] of Object.entries(PAGES)) {
    await measure(name, async () => {
      const page = await browser.newPage();
      await page.goto(origin + path, { waitUntil: "commit" });
      const ms = await shown(page, selector, count);
      await page.close();
      return ms;
    });
  }
  const page = await browser.newPage();
  await page.goto(`${origin}/ui/`);
  await measure("a partition shows", async () => {
    await shown(page, ".link.up", 3);
    // Otherwise the partition would always begin just after a poll.
    await page.waitForTimeout(Math.random() * 1000);
    const began = await page.evaluate(() => performance.now());
    await network("partition");
    const ms = (await shown(page, ".store.unreachable", 1)) - began;
    await network("heal");
    return ms;
  });
  await browser.close();
  process.exit();
}

main();
