"""Tests RQ. Usage: rq_app.py URL URL URL

The producer uses the first store. Each other store has a worker process, which imports this file.
"""

import os
import signal
import subprocess
import sys
import time
import unittest
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

from redis import Redis
from rq import Queue, Retry, Worker, get_current_job
from rq.command import send_stop_job_command
from rq.job import Job, JobStatus

TIMEOUT = 60


def succeed_on_attempt(attempt: int) -> int:
    job = get_current_job()
    job.meta["attempts"] = job.meta.get("attempts", 0) + 1
    job.save_meta()
    if job.meta["attempts"] < attempt:
        raise ValueError("on purpose")
    return attempt


def record(label: str) -> None:
    get_current_job().connection.rpush("order", label)


def hang() -> None:
    job = get_current_job()
    job.connection.set(f"running:{job.id}", 1)
    time.sleep(TIMEOUT)


def eventually(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


def wait_for(job: Job, status: JobStatus) -> None:
    eventually(lambda: job.get_status() == status)


def start_worker(url: str, *args: str) -> None:
    command = [sys.executable, "-B", "-m", "rq.cli", "worker", "--quiet", "--url", url, *args]
    worker = subprocess.Popen(command, cwd=Path(__file__).parent, start_new_session=True)
    # A graceful shutdown sometimes takes a minute, with Valkey too.
    unittest.addModuleCleanup(worker.wait)
    unittest.addModuleCleanup(os.killpg, worker.pid, signal.SIGKILL)


class RqApp(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.redis = Redis.from_url(sys.argv[1], socket_timeout=TIMEOUT)
        cls.queue = Queue(connection=cls.redis)
        for url in sys.argv[2:]:
            start_worker(url, "--with-scheduler")
        eventually(lambda: Worker.count(queue=cls.queue) == 2)

    def test_results(self) -> None:
        jobs = self.queue.enqueue_many([Queue.prepare_data("operator.mul", (n, n)) for n in range(5)])
        self.assertEqual([job.latest_result(TIMEOUT).return_value for job in jobs], [0, 1, 4, 9, 16])
        eventually(lambda: all(job in self.queue.finished_job_registry for job in jobs))

    def test_retries(self) -> None:
        job = self.queue.enqueue("rq_app.succeed_on_attempt", 3, retry=Retry(max=2))
        wait_for(job, JobStatus.FINISHED)
        self.assertEqual(job.get_meta(), {"attempts": 3})

    def test_failure_and_requeue(self) -> None:
        job = self.queue.enqueue("rq_app.succeed_on_attempt", 2)
        eventually(lambda: job in self.queue.failed_job_registry)
        self.assertIn("on purpose", job.latest_result(TIMEOUT).exc_string)
        self.queue.failed_job_registry.requeue(job.id)
        wait_for(job, JobStatus.FINISHED)
        self.assertEqual(job.return_value(refresh=True), 2)

    def test_schedule(self) -> None:
        later = self.queue.enqueue_in(timedelta(hours=1), "time.time")
        wait_for(self.queue.enqueue_in(timedelta(seconds=1), "time.time"), JobStatus.FINISHED)
        self.assertEqual(self.queue.scheduled_job_registry.get_job_ids(), [later.id])
        later.cancel()
        self.assertIn(later, self.queue.canceled_job_registry)

    def test_dependencies(self) -> None:
        parents = [self.queue.enqueue("time.time") for _ in range(2)]
        child = self.queue.enqueue("time.time", depends_on=parents)
        times = [job.latest_result(TIMEOUT).return_value for job in (*parents, child)]
        self.assertEqual(max(times), times[-1])

    def test_priorities(self) -> None:
        low, high = (Queue(name, connection=self.redis) for name in ("low", "high"))
        low.enqueue("rq_app.record", "low")
        high.enqueue("rq_app.record", "high")
        high.enqueue("rq_app.record", "front", at_front=True)
        start_worker(sys.argv[2], "high", "low")
        eventually(lambda: self.redis.llen("order") == 3)
        self.assertEqual(self.redis.lrange("order", 0, -1), [b"front", b"high", b"low"])

    def test_stop_command(self) -> None:
        job = self.queue.enqueue("rq_app.hang")
        eventually(lambda: self.redis.exists(f"running:{job.id}"))
        send_stop_job_command(self.redis, job.id)
        wait_for(job, JobStatus.STOPPED)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], failfast=True)
