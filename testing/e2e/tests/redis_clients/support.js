// Helpers for the JavaScript tests.
"use strict";

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { URL } = require("node:url");

const TIMEOUT_MS = 60_000;

/** Polls until the condition holds. */
async function eventually(what, condition) {
  const deadline = Date.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, `timed out: ${what}`);
    await sleep(50);
  }
}

/** Converts a URL to connection options. */
function address(url) {
  const { hostname, port } = new URL(url);
  return { host: hostname, port: Number(port) };
}

module.exports = { TIMEOUT_MS, address, eventually };
