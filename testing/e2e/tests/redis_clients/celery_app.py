"""Tests Celery, as broker and result backend. Usage: celery_app.py URL URL URL

The producer uses the first store. Each other store has a worker process, which imports this file.
"""

import os
import subprocess
import sys
import time
import unittest
from collections.abc import Callable
from datetime import datetime, timezone
from pathlib import Path

from celery import Celery, Task, chain, chord, group
from celery.exceptions import ChordError, TaskRevokedError
from redis import Redis

TIMEOUT = 60
URL = sys.argv[1] if __name__ == "__main__" else os.environ["STORE_URL"]
WORKERS = {"prefork@test": "prefork", "solo@test": "solo"}

app = Celery("celery_app", broker=URL, backend=f"{URL}/2")
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=1, worker_send_task_events=True)


@app.task(name="add")
def add(a: int, b: int) -> int:
    return a + b


@app.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(name="now")
def now() -> float:
    return time.time()


@app.task(name="fail")
def fail() -> None:
    raise ValueError("on purpose")


@app.task(name="flaky", bind=True)
def flaky(task: Task) -> int:
    if task.request.retries < 2:
        raise task.retry(countdown=0.1)
    return task.request.retries


@app.task(name="record")
def record(label: str) -> None:
    with Redis.from_url(URL) as redis:
        redis.rpush("order", label)


def eventually(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


class CeleryApp(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        for (name, pool), url in zip(WORKERS.items(), sys.argv[2:], strict=True):
            options = ["--hostname", name, "--pool", pool, "--concurrency", "1"]
            worker = subprocess.Popen(
                [sys.executable, "-B", "-m", "celery", "--quiet", "--app", "celery_app", "worker", *options],
                cwd=Path(__file__).parent,
                env={**os.environ, "STORE_URL": url},
            )
            cls.addClassCleanup(worker.wait, TIMEOUT)
            cls.addClassCleanup(worker.terminate)
        eventually(lambda: len(app.control.ping(limit=len(WORKERS))) == len(WORKERS))

    def test_results(self) -> None:
        result = add.delay(2, 3)
        self.assertEqual(result.get(TIMEOUT), 5)
        self.assertEqual(app.AsyncResult(result.id).state, "SUCCESS")
        result.forget()
        self.assertEqual(app.AsyncResult(result.id).state, "PENDING")

    def test_failure(self) -> None:
        result = fail.delay()
        self.assertRaisesRegex(ValueError, "on purpose", result.get, TIMEOUT)
        self.assertEqual(result.state, "FAILURE")

    def test_retries(self) -> None:
        self.assertEqual(flaky.delay().get(TIMEOUT), 2)

    def test_countdown(self) -> None:
        earliest = time.time() + 0.5
        self.assertGreaterEqual(now.apply_async(countdown=0.5).get(TIMEOUT), earliest)

    def test_expiry(self) -> None:
        result = now.apply_async(expires=datetime(2020, 1, 1, tzinfo=timezone.utc))
        self.assertRaises(TaskRevokedError, result.get, TIMEOUT)

    def test_chain_group_and_chord(self) -> None:
        self.assertEqual(chain(add.s(1, 2), add.s(3), add.s(4))().get(TIMEOUT), 10)
        self.assertEqual(group(add.s(n, n) for n in range(10))().get(TIMEOUT), list(range(0, 20, 2)))
        self.assertEqual(chord(add.s(n, n) for n in range(10))(total.s()).get(TIMEOUT), 90)

    def test_failed_chord(self) -> None:
        self.assertRaises((ChordError, ValueError), chord([add.s(1, 1), fail.s()])(total.s()).get, TIMEOUT)

    def test_priorities(self) -> None:
        # No worker consumes this queue until it holds all the tasks.
        results = [record.apply_async([str(n)], queue="ranked", priority=n) for n in (6, 9, 0, 3)]
        app.control.add_consumer("ranked", destination=["solo@test"])
        for result in results:
            result.get(TIMEOUT)
        with Redis.from_url(URL) as redis:
            self.assertEqual(redis.lrange("order", 0, -1), [b"0", b"3", b"6", b"9"])

    def test_inspection(self) -> None:
        registered = app.control.inspect(list(WORKERS), timeout=TIMEOUT).registered()
        self.assertEqual({name: "add" in tasks for name, tasks in registered.items()}, dict.fromkeys(WORKERS, True))

    def test_events(self) -> None:
        sent = []

        def on_event(event: dict[str, object]) -> None:
            # The first heartbeat shows that the receiver has subscribed.
            if not sent:
                sent.append(add.delay(20, 22).id)
            elif event["type"] == "task-succeeded" and event["uuid"] == sent[0]:
                self.assertEqual(event["result"], "42")
                receiver.should_stop = True

        with app.connection() as connection:
            receiver = app.events.Receiver(connection, handlers={"*": on_event})
            receiver.capture(timeout=TIMEOUT)
        self.assertTrue(receiver.should_stop)

    def test_purge(self) -> None:
        for _ in range(3):
            now.apply_async(queue="idle", ignore_result=True)
        with app.connection() as connection:
            self.assertEqual(connection.default_channel.queue_purge("idle"), 3)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], failfast=True)
