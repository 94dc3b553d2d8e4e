"""A workload of discovery.rs: redis-py, valkey-glide and Celery.

Usage: discovery.py SENTINEL_PORTS CLUSTER_PORTS [worker]

Each client writes distinct numbers. At the end it must read back every acknowledged one.
With `worker`, this is Celery's worker instead.
"""

import json
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterable
from itertools import count
from typing import TypeVar

import glide_sync as glide
from celery import Celery
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.retry import Retry
from redis.sentinel import Sentinel

HOST = "127.0.0.1"
SENTINEL_PORTS, CLUSTER_PORTS = ([int(port) for port in ports.split(",")] for ports in sys.argv[1:3])
TIMEOUT = 60
PAUSE_SECONDS = 0.1
# Only a timeout makes a client leave a frozen store.
TIMEOUTS = {"socket_timeout": 1, "socket_connect_timeout": 1}
# By default, redis-py retries a dead Sentinel before it asks the next one. Celery waits out this timeout many times.
SENTINEL_OPTIONS = {"socket_timeout": 0.3, "socket_connect_timeout": 0.3, "retry": Retry(NoBackoff(), 0)}

URL = ";".join(f"sentinel://{HOST}:{port}" for port in SENTINEL_PORTS)
TRANSPORT = {"master_name": "mymaster", "sentinel_kwargs": SENTINEL_OPTIONS}
app = Celery("discovery", broker=URL, backend=URL)
app.conf.update(
    # The worker's BRPOP blocks for a second.
    broker_transport_options={**TRANSPORT, **TIMEOUTS, "socket_timeout": 2, "health_check_interval": 1},
    result_backend_transport_options=TRANSPORT,
    result_backend_always_retry=True,
    redis_socket_timeout=1,
    redis_socket_connect_timeout=1,
    task_acks_late=True,
)

T = TypeVar("T")
stop = threading.Event()


@app.task(name="echo")
def echo(number: int) -> int:
    return number


def retry(action: Callable[[], T], seconds: float = TIMEOUT) -> T:
    deadline = time.monotonic() + seconds
    while True:
        try:
            return action()
        except Exception:
            if time.monotonic() > deadline:
                raise
            time.sleep(PAUSE_SECONDS)


class Writer(threading.Thread):
    """Calls `write` with 0, 1, 2 and so on. `read` returns the numbers that are stored."""

    def __init__(self, name: str, write: Callable[[int], object], read: Callable[[], Iterable[bytes | int]]) -> None:
        super().__init__(name=name, daemon=True)
        self.write, self.read = write, read
        self.acknowledged: set[int] = set()
        self.failed, self.last_error = 0, ""
        self.start()

    def run(self) -> None:
        for number in count():
            try:
                self.write(number)
                self.acknowledged.add(number)
            except Exception as error:
                self.failed, self.last_error = self.failed + 1, f"{type(error).__name__}: {error}"
            if stop.wait(PAUSE_SECONDS):
                return

    def outcomes(self) -> dict[str, object]:
        return {"acknowledged": len(self.acknowledged), "failed": self.failed, "last_error": self.last_error}

    def check(self) -> None:
        self.join()
        lost = self.acknowledged - set(map(int, retry(self.read)))
        assert not lost, f"{self.name} lost {sorted(lost)}"


def redis_py_sentinel() -> Writer:
    sentinel = Sentinel([(HOST, port) for port in SENTINEL_PORTS], sentinel_kwargs=SENTINEL_OPTIONS)
    name, redis = "redis-py Sentinel", sentinel.master_for("mymaster", **TIMEOUTS)
    return Writer(name, lambda number: redis.sadd(name, number), lambda: redis.smembers(name))


def redis_py_cluster() -> Writer:
    seeds = [ClusterNode(HOST, port) for port in CLUSTER_PORTS]
    name, redis = "redis-py Cluster", RedisCluster(startup_nodes=seeds, **TIMEOUTS)
    return Writer(name, lambda number: redis.sadd(name, number), lambda: redis.smembers(name))


def connect_glide() -> glide.GlideClusterClient:
    # It logs to stdout.
    glide.Logger.set_logger_config(glide.LogLevel.OFF)
    config = glide.GlideClusterClientConfiguration(
        [glide.NodeAddress(HOST, port) for port in CLUSTER_PORTS],
        request_timeout=1000,
        advanced_config=glide.AdvancedGlideClusterClientConfiguration(connection_timeout=1000),
    )
    return glide.GlideClusterClient.create(config)


def glide_kept() -> Writer:
    name, client = "valkey-glide", connect_glide()
    return Writer(name, lambda number: client.sadd(name, [str(number)]), lambda: client.smembers(name))


def glide_replaced() -> Writer:
    """Replaces the client after a timeout, which is the only way to make it leave a frozen node."""
    name, client = "valkey-glide (replaced)", connect_glide()

    def write(number: int) -> None:
        nonlocal client
        try:
            client.sadd(name, [str(number)])
        except glide.TimeoutError:
            old, client = client, retry(connect_glide)
            old.close()
            raise

    return Writer(name, write, lambda: client.smembers(name))


def celery_tasks() -> Writer:
    """Runs one task at a time, which is acknowledged once its result is stored."""
    sent = []

    def result(number: int) -> int | None:
        return app.backend.get_task_meta(f"task-{number}", cache=False)["result"]

    def expect_result(number: int) -> None:
        assert result(number) == number, "the task has no result yet"

    def run(number: int) -> None:
        sent.append(number)
        echo.apply_async([number], task_id=f"task-{number}")
        retry(lambda: expect_result(number), seconds=2)

    return Writer("Celery tasks", run, lambda: [number for number in sent if result(number) == number])


def celery_backlog() -> Writer:
    """Queues tasks that no worker takes, so all of them must remain.

    A consumed queue cannot show that: the worker records a task only after BRPOP, and drops it if that write fails.
    """

    def read() -> list[int]:
        with app.connection() as connection:
            messages = connection.default_channel.client.lrange("backlog", 0, -1)
        return [int(json.loads(message)["headers"]["id"]) for message in messages]

    def submit(number: int) -> None:
        echo.apply_async([number], task_id=str(number), queue="backlog", ignore_result=True)

    return Writer("Celery backlog", submit, read)


def main() -> None:
    clients = (redis_py_sentinel, redis_py_cluster, glide_kept, glide_replaced, celery_tasks, celery_backlog)
    writers = [retry(start) for start in clients]

    def report() -> None:
        print(json.dumps({writer.name: writer.outcomes() for writer in writers}), flush=True)

    for _ in sys.stdin:
        report()
    stop.set()
    for writer in writers:
        writer.check()
    report()


if __name__ == "__main__":
    if sys.argv[3:] == ["worker"]:
        warnings.filterwarnings("ignore", ".*superuser")
        app.worker_main(
            ["--quiet", "worker", "--pool=solo", "--without-mingle", "--without-gossip", "--loglevel=CRITICAL"]
        )
    else:
        main()
