// The button that names the time zone, and the dialog that changes it.

import { h } from "../lib/dom.js";
import { browserZone, chooseZone, chosenZone } from "../lib/zone.js";
import { openDialog } from "./dialog.js";
import { button } from "./widgets.js";

/** @param {string} zone */
const name = (zone) => zone.replaceAll("_", " ");

export const zonePicker = () => button(`Time zone: ${name(chosenZone ?? browserZone)}`, pick, { class: "quiet" });

function pick() {
  const zones = new Set(["UTC", chosenZone ?? "UTC", ...Intl.supportedValuesOf("timeZone")]);
  const select = h("select", {},
    h("option", { value: "" }, `Same as this browser (${name(browserZone)})`),
    [...zones].map((zone) => h("option", { value: zone, selected: zone === chosenZone }, name(zone))));
  const apply = () => {
    dialog.close();
    chooseZone(select.value);
  };
  const dialog = openDialog("Time zone",
    h("label", { class: "field" }, "Show times in", select),
    h("p", { class: "muted" }, "This browser remembers the choice for this store's console. The page reloads."),
    h("div", { class: "row actions" }, button("Cancel", () => dialog.close()), button("Apply", apply, { class: "primary" })));
}
