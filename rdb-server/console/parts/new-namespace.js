// The dialog that creates a namespace.

import { ApiError, call, request } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { NAME_RULE, choice, field, formDialog, nameInput, parseTtl } from "./form.js";

export function newNamespaceDialog() {
  const name = nameInput();
  const mode = choice([["", "The cluster's default"], ["strong", "Strong"], ["eventual", "Eventual"]]);
  const ttl = h("input", { placeholder: "none", spellcheck: "false", autocapitalize: "off" });
  const durability = choice([["sync", "Sync: wait for the disk"], ["relaxed", "Relaxed: may lose writes"]]);
  const atomics = choice([["reject", "Reject them"], ["local", "Local: on one store only"]]);
  const reads = choice([["", "Quorum: ask another store"], ["lease", "Lease: no round trip"]]);
  const replicas = h("input", { placeholder: "the cluster's default", pattern: "all|[1-9][0-9]{0,2}", title: "all, or a number", spellcheck: "false", autocapitalize: "off" });
  const regions = choice([["", "One"], ["slots", "Sharded by slot"], ["sharded", "Sharded by key range"]]);
  const slotShards = h("input", { type: "number", min: 2, max: 256, value: 16 });
  const slotShardsField = field("Shards", slotShards, "This number cannot be changed later.");
  const showSlotShards = () => (slotShardsField.hidden = slotShards.disabled = regions.value !== "slots");
  regions.addEventListener("change", showSlotShards);
  showSlotShards();
  const fields = [
    field("Name", name, NAME_RULE),
    field("Mode", mode, "Strong is linearizable and needs a quorum. Eventual accepts writes on any store, even one that is cut off. You can switch later."),
    field("Replicas", replicas, "`all`, or the number of stores that hold it. Only with `all` does every store serve an eventual namespace when it is cut off."),
    field("Regions", regions, "A sharded namespace can outgrow a store. Its transactions and scripts must stay in one Redis Cluster slot, or with key ranges in one key group, such as `{user1}`."),
    slotShardsField,
    field("Reads while strong", reads, "A lease is faster, but assumes that the stores' clocks run at the same rate, within 10%."),
    field("Default time to live", ttl, "For keys that are written without one, such as `90s` or `7d`."),
    h("div", { class: "columns narrow" }, field("Durability while eventual", durability), field("Atomics while eventual", atomics)),
  ];
  formDialog("New namespace", fields, "Create", async () => {
    const policies = { ttl_ms: parseTtl(ttl.value), durability: durability.value, atomics: atomics.value, reads: reads.value || undefined };
    // Creating also succeeds for an equal namespace, whose keys the user would not expect.
    const existing = await request(`/v1/namespaces/${name.value}`, { allow: "NAMESPACE_NOT_FOUND" });
    if (existing.ok) throw new Error(`The namespace ${name.value} already exists. Choose another name.`);
    const json = { name: name.value, mode: mode.value || null, policies, replicas: Number(replicas.value) || replicas.value || undefined, sharded: regions.value === "sharded" || undefined, slot_shards: regions.value === "slots" ? Number(slotShards.value) : undefined };
    await call("/v1/namespaces", { method: "POST", json }).catch((error) => {
      // The time to live is the only free text that can make the body invalid.
      throw error instanceof ApiError && error.problem.field === "body" ? new Error("This is not a time to live. Enter one such as 90s, 1h30m or 7d.") : error;
    });
    location.assign(`/ui/namespaces/${name.value}`);
  });
}
