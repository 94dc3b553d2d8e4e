"""The client of `rdb-bench redis-failover`. Usage: redis_failover.py sentinel|cluster TIMEOUT_MS PORT...

Adds distinct numbers to a set, one at a time, and prints a line once it has warmed up. At the end of stdin it writes a
little longer, reads the set through a new client, and prints the outcome as JSON.
"""

import json
import select
import sys
import time
from collections.abc import Iterable, Iterator
from itertools import count, islice, pairwise
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.exceptions import RedisClusterException, RedisError
from redis.retry import Retry
from redis.sentinel import Sentinel

# Valkey announces its proxies, which have the same ports on other addresses. The client bypasses them.
HOST = "127.0.0.1"
# In slot 3300, which the first shard holds.
KEY = "{b}writes"
INTERVAL_SECONDS = 0.01
# The number of acknowledged writes before the fault, and after the recovery.
MARGIN = 50


def connect(mode: str, timeout: float, ports: list[int]) -> redis.Redis | RedisCluster:
    # The default backoff between retries would add up to seconds to every gap.
    retry = Retry(NoBackoff(), 0)
    if mode == "cluster":
        return RedisCluster(
            startup_nodes=[ClusterNode(HOST, port) for port in ports],  # type: ignore[no-untyped-call]
            address_remap=lambda address: (HOST, address[1]),
            socket_timeout=timeout,
            socket_connect_timeout=timeout,
            retry=retry,
        )
    options: dict[str, Any] = {"socket_timeout": timeout, "socket_connect_timeout": timeout, "retry": retry}
    addresses = [(HOST, port) for port in ports]
    sentinel = Sentinel(addresses, sentinel_kwargs=options, force_master_ip=HOST)
    primary: redis.Redis = sentinel.master_for("mymaster", **options)
    return primary


def write(client: redis.Redis | RedisCluster) -> Iterator[tuple[int, float]]:
    """Yields each acknowledged number, and the time of the acknowledgement."""
    for number in count():
        time.sleep(INTERVAL_SECONDS - time.monotonic() % INTERVAL_SECONDS)
        try:
            client.sadd(KEY, number)
        except (RedisError, RedisClusterException):
            continue
        yield number, time.monotonic()


def longest_gap(times: Iterable[float]) -> float:
    return max(later - earlier for earlier, later in pairwise(times))


def main(mode: str, timeout: float, ports: list[int]) -> None:
    writes = write(connect(mode, timeout, ports))
    acknowledged = list(islice(writes, MARGIN))
    print("writing", flush=True)
    while not select.select([sys.stdin], [], [], 0)[0]:
        acknowledged.append(next(writes))
    acknowledged.extend(islice(writes, MARGIN))

    stored = {int(number) for number in connect(mode, 10, ports).smembers(KEY)}
    survived = [at for number, at in acknowledged if number in stored]
    outcome = {
        "acknowledged": len(acknowledged),
        "lost": len(acknowledged) - len(survived),
        "gap_seconds": longest_gap(at for _, at in acknowledged),
        "surviving_gap_seconds": longest_gap([acknowledged[0][1], *survived, acknowledged[-1][1]]),
    }
    print(json.dumps(outcome))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]) / 1000, [int(port) for port in sys.argv[3:]])
