"""Tests redis-py's discovery with TLS and a token. Usage: discovery_tls.py SENTINEL_PORTS CLUSTER_PORTS CA TOKEN"""

import sys
import time
import unittest

from redis.backoff import NoBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.exceptions import RedisClusterException, RedisError
from redis.retry import Retry
from redis.sentinel import MasterNotFoundError, Sentinel

HOST = "127.0.0.1"
SENTINEL_PORTS, CLUSTER_PORTS = ([int(port) for port in ports.split(",")] for ports in sys.argv[1:3])
CA, TOKEN = sys.argv[3:]
TIMEOUT = 60
TLS = {"ssl": True, "ssl_ca_certs": CA, "ssl_check_hostname": True, "socket_timeout": TIMEOUT}


def sentinel(password: str | None, ports: list[int] = SENTINEL_PORTS) -> Sentinel:
    options = {**TLS, "password": password, "retry": Retry(NoBackoff(), 0)}
    return Sentinel([(HOST, port) for port in ports], sentinel_kwargs=options, **options)


def cluster(password: str | None) -> RedisCluster:
    return RedisCluster(startup_nodes=[ClusterNode(HOST, port) for port in CLUSTER_PORTS], password=password, **TLS)


class Secured(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        """Waits until every store knows the token and the primary."""
        deadline, waiting = time.monotonic() + TIMEOUT, list(SENTINEL_PORTS)
        while waiting:
            try:
                sentinel(TOKEN, waiting[-1:]).discover_master("mymaster")
                waiting.pop()
            except RedisError:
                assert time.monotonic() < deadline, "timed out"
                time.sleep(0.1)

    def test_both_modes_reach_the_same_data(self) -> None:
        self.assertEqual(sentinel(TOKEN).master_for("mymaster").incr("counter"), 1)
        self.assertEqual(cluster(TOKEN).incr("counter"), 2)

    def test_discovery_needs_a_token(self) -> None:
        for password in (None, "wrong"):
            self.assertRaisesRegex(
                MasterNotFoundError, "Authentication", sentinel(password).discover_master, "mymaster"
            )
            self.assertRaisesRegex(RedisClusterException, "(?i)auth|password|token", cluster, password)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
