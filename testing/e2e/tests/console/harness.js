// Runs one scenario in Chromium for console.rs, which passes the stores' HTTP origins as arguments.
//
// A scenario fails on any script error, policy violation or request to another origin.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const readline = require("node:readline");
const { chromium } = require("playwright-core");

const axeSource = fs.readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");
const origins = process.argv.slice(2);
const origin = (store) => origins[store - 1];
const replies = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();

/** Asks the Rust side to act on the cluster, and returns its reply. */
async function cluster(command) {
  console.log(command);
  return (await replies.next()).value;
}

/** Polls until `check` stops throwing. */
async function eventually(check) {
  const end = Date.now() + 30_000;
  for (let pause = 50; ; pause = Math.min(pause * 1.5, 250)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > end) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
}

/** Calls the API from outside the browser. An object is sent as JSON. */
async function api(store, method, route, body) {
  const isJson = body?.constructor === Object;
  const response = await fetch(origin(store) + route, {
    method,
    headers: isJson ? { "Content-Type": "application/json" } : {},
    body: isJson ? JSON.stringify(body) : body,
  });
  const bytes = Buffer.from(await response.arrayBuffer());
  assert(response.ok || (method === "GET" && response.status === 404), `${method} ${route}: ${bytes}`);
  return { bytes, text: response.ok ? bytes.toString() : null, headers: response.headers };
}

const button = (scope, name) => scope.getByRole("button", { name, exact: true });
const link = (scope, name) => scope.getByRole("link", { name, exact: true });
const card = (page, name) => page.getByRole("region", { name, exact: true });
const sees = (scope, text) => eventually(async () => assert.match(await scope.innerText(), text));

/** Checks accessibility in light and dark, and the width in a narrow window. Saves screenshots if SCREENSHOTS names a directory. */
async function inspect(page, name) {
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axeSource);
  for (const [colorScheme, width] of [["dark", 380], ["light", 1280]]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 800 });
    // Every rule runs. Describing and returning the nodes that pass would cost more than checking them.
    const violations = await page.evaluate(async () => (await window.axe.run({ resultTypes: ["violations"] })).violations);
    const found = violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`));
    assert.deepEqual(found, [], `${name}, ${colorScheme}`);
    assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is wider than ${width}`);
    if (process.env.SCREENSHOTS) {
      await page.screenshot({ path: path.join(process.env.SCREENSHOTS, `${name}-${colorScheme}.png`), fullPage: true });
    }
  }
}

async function run(scenario) {
  // An emulated GPU is slower than plain software rendering.
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--disable-gpu", "--disable-software-rasterizer"] });
  // The secure cluster has its own CA.
  const context = await browser.newContext({ ignoreHTTPSErrors: true, locale: "en-US", timezoneId: "America/New_York" });
  context.setDefaultTimeout(30_000);
  const problems = [];
  context.on("weberror", (error) => problems.push(error.error().stack));
  context.on("console", (message) => message.type() === "error" && !message.text().startsWith("Failed to load resource") && problems.push(message.text()));
  context.on("request", (request) => origins.includes(new URL(request.url()).origin) || problems.push(request.url()));
  const open = async (store, route) => {
    const page = await context.newPage();
    await page.goto(origin(store) + route);
    return page;
  };
  try {
    await scenario(open);
    assert.deepEqual(problems, []);
  } catch (error) {
    console.error(error, problems);
    for (const page of context.pages()) console.error(`---- ${page.url()}\n${await page.innerText("body")}`);
    process.exitCode = 1;
  }
  await browser.close();
  process.exit();
}

module.exports = { api, assert, button, card, cluster, eventually, inspect, link, origin, run, sees };
