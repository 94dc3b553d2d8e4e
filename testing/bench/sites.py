"""The client of `rdb-bench sites`. It runs in one zone, and prints its result as JSON.

Its first argument is a JSON object with the fields of `Site`. The others are one of these:

    flaredb SAMPLES   measure a strong write, a bounded read and an eventual write
    valkey SAMPLES    measure their counterparts
    load MASTER_NAME  write until the end of stdin, and print a line once it has warmed up
"""

import json
import select
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

import redis
from redis.exceptions import RedisError
from redis.sentinel import Sentinel

NEAR_HOST = "127.0.0.1"
TIMEOUT_SECONDS = 5
VALUE = b"x" * 100
# The calls that are not measured, and the writes before and after a change.
MARGIN = 20

Address = tuple[str, int]
Call = Callable[[], object]


@dataclass
class Site:
    zone: str
    # The index of this zone in the lists of ports.
    index: int
    ports: list[int]
    sentinel_ports: list[int]
    # Proxies on this host add the round trip to every port.
    far_host: str

    def address(self, ports: list[int], port: int) -> Address:
        return NEAR_HOST if port == ports[self.index] else self.far_host, port


class ZoneSentinel(Sentinel):
    """Reaches the servers of other zones through their proxies."""

    def __init__(self, site: Site) -> None:
        ports = site.sentinel_ports
        nearest_first = [site.address(ports, port) for port in ports[site.index :] + ports[: site.index]]
        super().__init__(nearest_first, socket_timeout=TIMEOUT_SECONDS)
        self.site = site

    def discover_master(self, service_name: str) -> Address:
        _, port = super().discover_master(service_name)
        return self.site.address(self.site.ports, port)


def connect(site: Site, name: str, database: int = 0) -> redis.Redis:
    client: redis.Redis = ZoneSentinel(site).master_for(name, db=database)
    return client


def flaredb_calls(site: Site) -> list[Call]:
    name = f"mymaster-{site.zone}"
    strong, reader, eventual = connect(site, name), connect(site, name), connect(site, name, database=1)
    reader.readonly()
    return [lambda: strong.set(site.zone, VALUE), lambda: reader.get(site.zone), lambda: eventual.set(site.zone, VALUE)]


def valkey_calls(site: Site) -> list[Call]:
    primary = redis.Redis(*site.address(site.ports, site.ports[0]), socket_timeout=TIMEOUT_SECONDS)
    nearest = redis.Redis(NEAR_HOST, site.ports[site.index], socket_timeout=TIMEOUT_SECONDS)

    def replicated_write() -> None:
        pipeline = primary.pipeline(transaction=False)
        pipeline.set(site.zone, VALUE)
        pipeline.wait(1, 1000 * TIMEOUT_SECONDS)
        if pipeline.execute()[1] < 1:
            raise RedisError("no replica acknowledged the write")

    return [replicated_write, lambda: nearest.get(site.zone), lambda: primary.set(site.zone, VALUE)]


def seconds_of(call: Call) -> float:
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def measure(calls: list[Call], samples: int) -> list[tuple[float, ...]]:
    """Runs the calls in turn, and returns the latencies of each."""
    rounds = [[seconds_of(call) for call in calls] for _ in range(MARGIN + samples)]
    return list(zip(*rounds[MARGIN:], strict=True))


def load(site: Site, name: str) -> dict[str, object]:
    client = connect(site, name)
    errors: list[str] = []

    def write() -> None:
        try:
            client.set(site.zone, VALUE)
        except RedisError as error:
            errors.append(repr(error))

    seconds = [seconds_of(write) for _ in range(MARGIN)]
    print("writing", flush=True)
    while not select.select([sys.stdin], [], [], 0)[0]:
        seconds.append(seconds_of(write))
    seconds.extend(seconds_of(write) for _ in range(MARGIN))
    return {"seconds": seconds, "errors": errors}


def main(site: Site, mode: str, argument: str) -> object:
    if mode == "load":
        return load(site, argument)
    return measure(flaredb_calls(site) if mode == "flaredb" else valkey_calls(site), int(argument))


if __name__ == "__main__":
    print(json.dumps(main(Site(**json.loads(sys.argv[1])), sys.argv[2], sys.argv[3])))
