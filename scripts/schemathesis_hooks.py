"""Leaves out the requests that match the schema, but that the lone store of scripts/schemathesis.sh rightly rejects."""

from collections.abc import Mapping

import schemathesis

# A JSON parser may round a larger number that is written with a fraction, such as 3981475914485714.0.
LARGEST_EXACT_FLOAT = 1e14


def is_rejected(value: object) -> bool:
    if isinstance(value, float):
        return value > LARGEST_EXACT_FLOAT
    if not isinstance(value, Mapping):
        return False
    needs_second_replica = bool(value.get("max_unreplicated_ms"))
    has_both_shardings = bool(value.get("sharded")) and value.get("slot_shards") is not None
    return needs_second_replica or has_both_shardings or any(map(is_rejected, value.values()))


@schemathesis.hook
def filter_case(_context: schemathesis.HookContext, case: schemathesis.Case) -> bool:
    return not is_rejected(case.body)
