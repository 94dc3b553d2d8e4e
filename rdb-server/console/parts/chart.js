// A line chart that ends now.

import { h, svg } from "../lib/dom.js";
import { clock } from "../lib/format.js";

/** Points further apart than this are not joined. */
const GAP_MS = 18_000;
const COLORS = 5;

/** @template T what was sampled on each store */
export class Chart {
  /** @type {WeakMap<Moment<T>, Map<string, number>>} an hour of a large cluster is too much to measure on every poll */
  #measured = new WeakMap();

  /**
   * @param {string} title
   * @param {(value: number) => string} format
   * @param {number} lowestTop the least value of the top of the scale
   * @param {(samples: Map<number, T>) => Map<string, number>} measure by series name. A missing name leaves a gap
   */
  constructor(title, format, lowestTop, measure) {
    this.title = title;
    this.format = format;
    this.lowestTop = lowestTop;
    this.measure = measure;
  }

  /**
   * @param {string[]} names the series
   * @param {Moment<T>[]} moments oldest first. The legend shows the last
   */
  draw(names, moments) {
    const points = moments.map((moment) => {
      const values = this.#measured.get(moment) ?? this.measure(moment.samples);
      this.#measured.set(moment, values);
      return { at: moment.at, values };
    });
    const [now, latest] = [Date.now(), points[points.length - 1].values];
    const top = roundUp(Math.max(this.lowestTop, ...points.flatMap(({ values }) => names.map((name) => values.get(name) ?? 0))));
    const span = Math.max(now - points[0].at, 30_000);
    const lines = names.map((name, index) => {
      const steps = points.map(({ at, values }, position) => {
        const [value, before] = [values.get(name), points[position - 1]];
        if (value === undefined) return "";
        const point = `${(100 - (100 * (now - at)) / span).toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}`;
        return before?.values.has(name) && at - before.at < GAP_MS ? `L${point}` : `M${point}h0`;
      });
      return svg("path", { class: `line series-${index % COLORS}`, d: steps.join("") });
    });
    const legend = names.map((name, index) => {
      const value = latest.get(name);
      return h("li", {}, h("span", { class: `swatch series-${index % COLORS}` }), `${name} `, h("b", {}, value === undefined ? "–" : this.format(value)));
    });
    return h("figure", { class: "chart" },
      h("figcaption", { class: "row" }, h("span", { class: "grow" }, this.title), h("ul", { class: "row legend" }, legend)),
      h("div", { class: "plot", "aria-hidden": "true" },
        h("div", { class: "scale" }, [top, top / 2, 0].map((value) => h("span", {}, this.format(value)))),
        svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, svg("path", { class: "grid", d: "M0 0H100M0 50H100M0 100H100M50 0V100" }), lines),
        h("div", { class: "times" }, [clock(now - span), clock(now - span / 2), "now"].map((text) => h("span", {}, text)))));
  }
}

/**
 * Makes a series of each store.
 * @template T
 * @param {(sample: T) => number} measure NaN if the store does not report it
 * @returns {(samples: Map<number, T>) => Map<string, number>}
 */
export const byStore = (measure) => (samples) =>
  new Map([...samples].filter(([, sample]) => measure(sample) >= 0).map(([id, sample]) => [`Store ${id}`, measure(sample)]));

/**
 * Rounds up to 2, 4, 6, 8 or 10 times a power of ten, so that the half is round too.
 * @param {number} value
 */
function roundUp(value) {
  const step = 2 * 10 ** (Math.ceil(Math.log10(value)) - 1);
  return Math.ceil(value / step) * step;
}
