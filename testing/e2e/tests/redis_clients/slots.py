"""A Redis Cluster application on redis-py. Usage: slots.py PORTS DIRECTORY before|after

It keeps its acknowledged numbers in the directory, and at the end of stdin requires those of both runs to be stored.
"""

import json
import select
import sys
import time
from pathlib import Path

from redis.cluster import ClusterNode, RedisCluster
from redis.exceptions import RedisClusterException, RedisError

THREADS = 20
PAUSE_SECONDS = 0.02


def main(ports: str, state: Path) -> None:
    seeds = [ClusterNode("127.0.0.1", int(port)) for port in ports.split(",")]
    redis = RedisCluster(startup_nodes=seeds, socket_timeout=30)
    acknowledged = json.loads(state.read_text()) if state.exists() else []
    number, outcomes = max(acknowledged, default=0), {"acknowledged": 0, "failed": 0, "last_error": ""}
    while True:
        if select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
            if not sys.stdin.readline():
                break
            print(json.dumps({"redis-py": outcomes}), flush=True)
        number += 1
        tag = f"{{{number % THREADS}}}"
        try:
            redis.pipeline(transaction=True).hset(f"state:{tag}", number, 1).rpush(f"history:{tag}", number).execute()
        except (RedisError, RedisClusterException) as error:
            outcomes.update(failed=outcomes["failed"] + 1, last_error=repr(error))
            time.sleep(PAUSE_SECONDS)
        else:
            acknowledged.append(number)
            outcomes["acknowledged"] += 1

    state.write_text(json.dumps(acknowledged))
    stored = set()
    for thread in range(THREADS):
        history = set(redis.lrange(f"history:{{{thread}}}", 0, -1))
        assert history == set(redis.hkeys(f"state:{{{thread}}}")), f"a transaction of thread {thread} is torn"
        stored.update(map(int, history))
    assert stored.issuperset(acknowledged), f"lost {sorted(set(acknowledged) - stored)}"
    print(json.dumps({"redis-py": outcomes}), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2], "redis-py.json"))
