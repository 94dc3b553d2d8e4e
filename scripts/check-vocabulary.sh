#!/usr/bin/env bash
# Fails if a Rust file uses a retired word, in a name or in prose (`make verify`). docs/start/concepts.md defines the terms in use.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Each retired word, as an extended regular expression, and its replacement.
retired=(
  'patience:timeout'
  'dice:RNG'
  'don(or|ation):source'
  'keeper:maintenance worker'
  'mend(s|ed|ing)?:repair'
  'wild:skewed'
  'ample:normal'
  'under[ _]?way:in flight, in progress'
  'the lead:leadership'
  'fresh[ _]copy:snapshot resync'
  'judg(e|es|ed|ing):check, evaluate'
  'stamp(s|ed|ing)?:timestamp'
  'refusals?:rejection, error'
  'bur(y|ies|ied):expire, garbage-collect'
  'planner:coordinator'
)
# Names in released interfaces, protos and flags.
kept='fresh_copy_needed|region::fresh_copy|mode_switch_under_way|donor = |eventual::keeper|faults\.mend\(|fn mend\(&self, a|Faults::mend|judged"|(args|self)\.patience|patience: u32|alias = "patience"'
kept+='|as [Ss]tamp;|HybridClock, Stamp,|FarFutureStampMerged|planner = |Refusal[{]status'

status=0
for entry in "${retired[@]}"; do
  # The second pattern finds the word inside a CamelCase name.
  word=${entry%%:*}
  found=$(grep -rnE --include='*.rs' --exclude='frozen_*' -e "(^|[^A-Za-z])(${word}|${word^^})([^A-Za-z]|\$)" -e "${word^}([^a-z]|\$)" \
    rdb-* internal testing examples | grep -vE "$kept") || continue
  printf '%s\n  use "%s" instead\n' "$found" "${entry#*:}" >&2
  status=1
done
exit "$status"
