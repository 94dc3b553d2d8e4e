"""The workload of failover.rs: two counters through redis-py, with its retries off. Usage: failover.py URL...

`counter` is incremented with INCR. `guarded` is incremented with a read and a separate write, under a Lock.

Each line on stdin is answered with a line of JSON: the outcomes so far, for each counter and store. At the end of
stdin the threads stop and a last line follows. The program fails if INCR returned a value twice, or if two threads
held the lock at once.
"""

import json
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise

from redis import Redis, exceptions
from redis.backoff import NoBackoff
from redis.retry import Retry

LOCK_SECONDS = 2
# Allows for the store's rounding of the expiry, and for adjustments of the wall clock.
MARGIN_SECONDS = 0.1
POLL_SECONDS = 0.02

# A plain SET that a fault delays past the lock's expiry would undo the next holder's increments, on any server.
SET_IF_OWNER = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('set', KEYS[2], ARGV[2]) end"

Outcomes = dict[str, int]

stop = threading.Event()
counting = threading.Lock()
values: list[int] = []
# The intervals in which a thread was entitled to the lock.
holds: list[tuple[float, float]] = []


def attempt(outcomes: Outcomes, write: Callable[[], object]) -> None:
    """Runs a write and counts its outcome. A write that returns None was not applied."""
    try:
        outcome = "rejected" if write() is None else "acknowledged"
    except (exceptions.ConnectionError, exceptions.TimeoutError):
        outcome = "unknown"
    except exceptions.ResponseError as error:
        outcome = "unknown" if str(error).startswith("OUTCOMEUNKNOWN") else "rejected"
    with counting:
        outcomes[outcome] += 1


def increment(redis: Redis, outcomes: Outcomes) -> None:
    def write() -> int:
        value = redis.incr("counter")
        values.append(value)
        return value

    # Attempts on a store that is down would count as unknown and loosen the upper bound.
    redis.ping()
    attempt(outcomes, write)


def increment_under_lock(redis: Redis, outcomes: Outcomes) -> None:
    lock = redis.lock("lock", timeout=LOCK_SECONDS)
    earliest_expiry = time.monotonic() + LOCK_SECONDS - MARGIN_SECONDS
    if lock.acquire(blocking=False):
        acquired = time.monotonic()
        try:
            value = int(redis.get("guarded") or 0) + 1
            attempt(outcomes, lambda: redis.eval(SET_IF_OWNER, 2, "lock", "guarded", lock.local.token, value))
        finally:
            if acquired < earliest_expiry:
                holds.append((acquired, min(time.monotonic(), earliest_expiry)))
            with suppress(exceptions.LockNotOwnedError):
                lock.release()
        # The lock is not fair, and the leader's clients would win most races for it.
        stop.wait(min(3 * (time.monotonic() - acquired), 1))
    stop.wait(POLL_SECONDS)


def repeat(step: Callable[[Redis, Outcomes], None], url: str, outcomes: Outcomes) -> None:
    with Redis.from_url(url, retry=Retry(NoBackoff(), 0), socket_timeout=5) as redis:
        while not stop.is_set():
            try:
                step(redis, outcomes)
            except (exceptions.ConnectionError, exceptions.TimeoutError, exceptions.ResponseError):
                stop.wait(POLL_SECONDS)


def main(urls: list[str]) -> None:
    steps = {"counter": increment, "guarded": increment_under_lock}
    report = {key: [{"acknowledged": 0, "unknown": 0, "rejected": 0} for _ in urls] for key in steps}
    per_store = ("counter", "counter", "guarded")
    jobs = [(steps[key], url, report[key][store]) for key in per_store for store, url in enumerate(urls)]
    with ThreadPoolExecutor(len(jobs)) as pool:
        threads = [pool.submit(repeat, *job) for job in jobs]
        try:
            for _ in sys.stdin:
                if any(thread.done() for thread in threads):
                    break
                print(json.dumps(report), flush=True)
        finally:
            stop.set()
    for thread in threads:
        thread.result()

    assert len(set(values)) == len(values), "INCR returned a value twice"
    for earlier, later in pairwise(sorted(holds)):
        assert earlier[1] <= later[0], f"two threads held the lock: {earlier} and {later}"
    print(json.dumps(report), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
