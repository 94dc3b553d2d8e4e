// A line chart of the last two minutes. Stores keep no history, so it starts when the page opens.

import { h, svg } from "../lib/dom.js";

const WINDOW_MS = 120_000;
/** Samples further apart than this are not joined. */
const GAP_MS = 5000;
const COLORS = 5;

export class Chart {
  /** @type {Sample[]} */
  #samples = [];

  /**
   * @param {string} title
   * @param {(value: number) => string} format
   * @param {number} lowestTop the least value of the top of the scale
   */
  constructor(title, format, lowestTop) {
    this.title = title;
    this.format = format;
    this.lowestTop = lowestTop;
  }

  /**
   * Adds a sample and draws the chart.
   * @param {string[]} names the series
   * @param {Map<string, number>} values
   */
  add(names, values) {
    const now = Date.now();
    this.#samples = [...this.#samples.filter(({ at }) => at > now - WINDOW_MS), { at: now, values }];
    const top = roundUp(Math.max(this.lowestTop, ...this.#samples.flatMap((sample) => [...sample.values.values()])));
    const span = Math.max(now - this.#samples[0].at, 30_000);
    const lines = names.map((name, index) => {
      const points = this.#samples.map((sample, at) => {
        const [value, before] = [sample.values.get(name), this.#samples[at - 1]];
        if (value === undefined) return "";
        const point = `${(100 - (100 * (now - sample.at)) / span).toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}`;
        return before?.values.has(name) && sample.at - before.at < GAP_MS ? `L${point}` : `M${point}h0`;
      });
      return svg("path", { class: `line series-${index % COLORS}`, d: points.join("") });
    });
    const legend = names.map((name, index) => {
      const value = values.get(name);
      return h("li", {}, h("span", { class: `swatch series-${index % COLORS}` }), `${name} `, h("b", {}, value === undefined ? "–" : this.format(value)));
    });
    return h("figure", { class: "chart" },
      h("figcaption", { class: "row" }, h("span", { class: "grow" }, this.title), h("ul", { class: "row legend" }, legend)),
      h("div", { class: "plot", "aria-hidden": "true" },
        h("div", { class: "scale" }, [top, top / 2, 0].map((value) => h("span", {}, this.format(value)))),
        svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, svg("path", { class: "grid", d: "M0 0H100M0 50H100M0 100H100" }), lines),
        h("div", { class: "times" }, h("span", {}, `${Math.round(span / 1000)} s ago`), h("span", {}, "now"))));
  }
}

/**
 * Rounds up to 2, 4, 6, 8 or 10 times a power of ten, so that the half is round too.
 * @param {number} value
 */
function roundUp(value) {
  const step = 2 * 10 ** (Math.ceil(Math.log10(value)) - 1);
  return Math.ceil(value / step) * step;
}
