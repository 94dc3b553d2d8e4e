// Settings for the web console, and for the JavaScript programs in examples/ and the tests (`make verify`).
"use strict";

const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  {
    languageOptions: {
      sourceType: "commonjs",
      globals: { Buffer: "readonly", console: "readonly", process: "readonly" },
    },
    rules: { eqeqeq: "error", "no-var": "error", "prefer-const": "error", strict: "error" },
  },
  {
    files: ["rdb-server/console/**"],
    languageOptions: { sourceType: "module", globals: globals.browser },
    rules: {
      "no-restricted-properties": [
        "error",
        ...["innerHTML", "outerHTML", "insertAdjacentHTML"].map((property) => ({ property, message: "Build nodes with lib/dom.js." })),
      ],
    },
  },
  {
    // Playwright runs some of their functions in the page.
    files: ["testing/e2e/tests/console/**", "testing/bench/console.js"],
    languageOptions: { globals: { ...globals.node, ...globals.browser } },
  },
];
