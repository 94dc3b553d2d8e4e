"""A job queue that survives the loss of any one store, including the leader.

Usage: jobs.py URL,URL,... submit JOB...
       jobs.py URL,URL,... work NAME

A job is always in exactly one list: the queue, or the list of the worker that took it. A quorum has each acknowledged
write, so a failover loses no job. A lost reply can make a job run twice, so jobs should be idempotent.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import cycle

from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

ATTEMPTS = 100


class Stores:
    """Uses one store until it fails, then the next. A TCP load balancer can do the same."""

    def __init__(self, urls: list[str]) -> None:
        self.clients = cycle(
            Redis.from_url(url, decode_responses=True, socket_timeout=15, retry=Retry(NoBackoff(), 0)) for url in urls
        )
        self.current = next(self.clients)

    def run(self, step: Callable[[Redis], None]) -> None:
        for _ in range(ATTEMPTS):
            try:
                return step(self.current)
            except RedisError as error:
                print(f"trying the next store: {error}", file=sys.stderr)
                self.current = next(self.clients)
                time.sleep(0.1)
        sys.exit("no store is available")


def submit(job: str, redis: Redis) -> None:
    redis.rpush("jobs", job)
    print("submitted", job, flush=True)


def work(name: str, redis: Redis) -> None:
    taken = f"jobs:taken:{name}"
    # A job is still in this list if the worker crashed, or if its store died before replying.
    job = redis.lindex(taken, 0) or redis.blmove("jobs", taken, timeout=5)
    if isinstance(job, str):
        time.sleep(0.1)  # The work itself.
        print("finished", job, flush=True)
        redis.lrem(taken, 1, job)


def main(args: list[str]) -> None:
    match args:
        case [urls, "submit", *jobs]:
            stores = Stores(urls.split(","))
            for job in jobs:
                stores.run(partial(submit, job))
        case [urls, "work", name]:
            stores = Stores(urls.split(","))
            while True:
                stores.run(partial(work, name))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main(sys.argv[1:])
