// The dialog of a mode switch: the dry run, the confirmation, the phases and the result.

import { call, events, failedWith } from "../lib/api.js";
import { h, show, update } from "../lib/dom.js";
import { count, duration, plural, stores } from "../lib/format.js";
import { openDialog } from "./dialog.js";
import { button, empty, facts, failure, notice, prose, table } from "./widgets.js";

/** @type {Record<string, string>} */
const PHASES = {
  recorded: "Record the new mode",
  draining: "Exchange outstanding writes",
  sealing: "Pause writes and seal",
  installing: "Apply the mode on the replicas",
};

/** @param {string[]} lines */
const list = (lines) => (lines.length ? h("ul", {}, lines.map((line) => h("li", {}, prose(line)))) : "Nothing");

/** @param {string} microseconds */
const pause = (microseconds) => duration(Number(microseconds) / 1000);

/**
 * @param {string} namespace
 * @param {string} mode
 */
export async function switchDialog(namespace, mode) {
  const path = `/v1/namespaces/${namespace}/mode`;
  const body = h("div", { class: "stack" }, empty("Running the dry run…"));
  const close = button("Cancel", () => dialog.close());
  const start = button(`Switch to ${mode}`, () => run(), { class: "danger", disabled: true });
  const dialog = openDialog(`Switch ${namespace} to ${mode}`, body, h("div", { class: "row actions" }, close, start));

  const run = async () => {
    close.textContent = "Close";
    close.focus();
    start.remove();
    const stop = new AbortController();
    dialog.addEventListener("close", () => stop.abort());
    let step = "recorded";
    /** @param {Child} footer */
    const draw = (footer) => update(body, phases(mode, step), h("div", { "aria-live": "polite" }, footer));
    draw(null);
    try {
      /** @type {AsyncGenerator<{ data: ModeChange }>} */
      const changes = events(`${path}?wait=true`, { method: "PUT", json: { mode }, signal: stop.signal });
      for await (const { data } of changes) {
        if (data.step in PHASES || data.step === "done") step = data.step;
        if (step === "done") return draw(outcome(namespace, data));
        draw(progress(data));
      }
    } catch (error) {
      show(body, failure(error, failedWith(error, "UNREACHABLE") && "A switch that has begun continues without this page."));
    }
  };

  try {
    /** @type {Plan} */
    const plan = await call(`${path}?dry_run=true`, { method: "PUT", json: { mode } });
    show(body,
      plan.would_succeed
        ? notice("good", "The dry run found no obstacles. Nothing has changed yet.")
        : [notice("bad", "The switch would fail. Remove these obstacles and try again."), list(plan.obstacles)],
      facts([
        ["Estimated write pause", Number(plan.estimated_write_pause_us) ? pause(plan.estimated_write_pause_us) : "None"],
        ["Writes to exchange", count(plan.writes_to_exchange)],
        ["Conflicts so far", count(plan.conflicts)],
        ["Stops working", list(plan.stops_working)],
        ["Starts working", list(plan.starts_working)],
      ]),
      plan.usage && recentOperations(plan.usage));
    start.disabled = !plan.would_succeed;
  } catch (error) {
    show(body, failure(error));
  }
}

/** @param {Usage} usage */
function recentOperations({ impacts, coverage }) {
  const total = (/** @type {Impact[]} */ some) => some.reduce((sum, impact) => sum + Number(impact.count), 0);
  const rejected = total(impacts.filter(({ effect }) => effect === "rejected"));
  const rows = impacts.map((impact) =>
    ({ key: impact.kind, cells: [prose(impact.operations), count(impact.count), prose(impact.consequence), tokens(impact)] }));
  return [
    notice(rejected ? "warn" : "plain",
      `The switch would affect ${plural(total(impacts), "operation")} of ${coverage}. `, rejected > 0 && `It would reject ${count(rejected)}.`),
    rows.length > 0 && table("Recent operations", ["Operations", ">Count", "After the switch", "Tokens"], rows),
  ];
}

/**
 * Lists the busiest token first.
 * @param {Impact} impact
 */
function tokens(impact) {
  const named = Object.entries(impact.tokens).sort(([, one], [, other]) => Number(other) - Number(one));
  const rest = named.reduce((left, [, part]) => left - Number(part), Number(impact.count));
  if (named.length === 0) return "–";
  return [named.map(([name, part]) => h("div", {}, `${name} (${count(part)})`)), rest > 0 && h("div", {}, `${count(rest)} more`)];
}

/**
 * @param {string} mode
 * @param {string} step
 */
function phases(mode, step) {
  const steps = mode === "strong" ? Object.keys(PHASES) : ["recorded", "installing"];
  const at = step === "done" ? steps.length : Math.max(steps.indexOf(step), 0);
  return h("ol", { class: "phases" }, steps.map((name, index) =>
    h("li", { class: index < at && "finished", "aria-current": index === at && "step" }, PHASES[name])));
}

/** @param {ModeChange} change */
function progress({ step, remaining_writes, waiting_for, why }) {
  if (!(step in PHASES)) return notice("warn", `The switch is being rolled back (${step}).`);
  return notice("plain",
    Number(remaining_writes) > 0 && `${plural(remaining_writes, "write")} left to exchange. `,
    why ? [prose(why), ". "] : waiting_for.length > 0 && `Waiting for ${stores(waiting_for)}. `,
    "The switch continues if you close this dialog.");
}

/**
 * @param {string} namespace
 * @param {ModeChange} change
 */
const outcome = (namespace, { mode, write_pause_us }) =>
  notice("good", `${namespace} is now ${mode}. `, Number(write_pause_us) ? `Writes paused for ${pause(write_pause_us)}.` : "No write pause was measured.");
