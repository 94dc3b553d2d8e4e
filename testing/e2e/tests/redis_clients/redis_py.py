"""Tests redis-py against a store. Usage: redis_py.py URL PROTOCOL"""

import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from redis import Redis
from redis.cache import CacheConfig
from redis.client import Pipeline
from redis.exceptions import LockNotOwnedError, ResponseError, WatchError

URL, PROTOCOL = sys.argv[1], int(sys.argv[2])


def connect(database: int = 0) -> Redis:
    return Redis.from_url(URL, db=database, protocol=PROTOCOL, client_name="tests", socket_timeout=30)


class RedisPy(unittest.TestCase):
    def setUp(self) -> None:
        self.redis = self.enter(connect())
        self.redis.flushdb()

    def enter(self, client: Redis) -> Redis:
        self.addCleanup(client.close)
        return client

    def test_connection(self) -> None:
        self.assertTrue(self.redis.ping())
        self.assertEqual(int(self.redis.client_info()["resp"]), PROTOCOL)
        self.assertIn(self.redis.client_getname(), ("tests", b"tests"))
        self.assertEqual(self.redis.info()["server_name"], "flaredb")
        self.assertEqual(self.redis.config_get("appendonly"), {"appendonly": "yes"})
        self.assertEqual(self.redis.command()["get"]["arity"], 2)
        self.assertAlmostEqual(self.redis.time()[0], time.time(), delta=60)

    def test_diagnostics(self) -> None:
        victim = self.enter(connect())
        [listed] = self.redis.client_list(client_id=[str(victim.client_id())])
        self.assertEqual((listed["name"], listed["cmd"]), ("tests", "client|id"))
        self.assertEqual(self.redis.client_kill_filter(_id=listed["id"], skipme=True), 1)
        self.assertEqual(self.redis.client_info()["multi"], -1)
        self.assertRaises(ResponseError, self.redis.client_kill, listed["addr"])
        info = self.redis.info()
        self.assertGreater(info["errorstat_ERR"]["count"], 0)
        self.assertIsInstance(info["used_cpu_user"], float)

        self.assertTrue(self.redis.slowlog_reset())
        wait = "local t = 0 for _ = 1, tonumber(ARGV[1]) do t = t + 1 end"
        for power in range(20, 30):
            self.redis.eval_ro(wait, 1, "key", str(2**power))
            if entries := [it for it in self.redis.slowlog_get(-1) if it["command"].startswith(b"EVAL_RO key (")]:
                break
        self.assertGreaterEqual(entries[0]["duration"], 100_000)
        self.assertAlmostEqual(entries[0]["start_time"], time.time(), delta=600)
        self.assertEqual(entries[0]["client_name"], b"tests")
        self.assertGreater(self.redis.slowlog_len(), 0)

    def test_strings_and_expiry(self) -> None:
        redis, binary = self.redis, bytes(range(256))
        self.assertTrue(redis.set(binary, binary, ex=1000))
        self.assertIsNone(redis.set(binary, "other", nx=True))
        self.assertEqual(redis.mget(binary, "missing"), [binary, None])
        self.assertAlmostEqual(redis.ttl(binary), 1000, delta=60)
        self.assertTrue(redis.persist(binary))
        self.assertEqual(redis.set(binary, "new", get=True), binary)
        self.assertEqual(redis.incrby("n", 5), 5)
        self.assertEqual(redis.incrbyfloat("n", 0.5), 5.5)
        self.assertEqual(redis.delete(binary, "n", "missing"), 2)

    def test_scan(self) -> None:
        keys = {b"key:%d" % n: n for n in range(250)}
        self.redis.mset({**keys, b"other": 0})
        self.assertCountEqual(self.redis.scan_iter("key:*", count=20), keys)
        self.assertEqual(self.redis.dbsize(), 251)

    def test_pipelines(self) -> None:
        for transaction in (False, True):
            with self.subTest(transaction=transaction):
                pipe = self.redis.pipeline(transaction=transaction).set("n", 0)
                for _ in range(100):
                    pipe.incr("n")
                self.assertEqual(pipe.get("n").execute(), [True, *range(1, 101), b"100"])

                replies = pipe.set("s", "text").incr("s").get("s").execute(raise_on_error=False)
                self.assertIsInstance(replies[1], ResponseError)
                self.assertEqual(replies[2], b"text")

    def test_watch_detects_a_write(self) -> None:
        with self.redis.pipeline() as pipe:
            pipe.watch("n")
            self.redis.set("n", "theirs")
            pipe.multi()
            self.assertRaises(WatchError, pipe.set("n", "ours").execute)
        self.assertEqual(self.redis.get("n"), b"theirs")

    def test_transaction_helper_loses_no_update(self) -> None:
        def increment(pipe: Pipeline) -> None:
            value = int(pipe.get("n") or 0)
            pipe.multi()
            pipe.set("n", value + 1)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda _: self.redis.transaction(increment, "n"), range(40)))
        self.assertEqual(self.redis.get("n"), b"40")

    def test_lock(self) -> None:
        lock, rival = self.redis.lock("lock", timeout=100), self.redis.lock("lock", timeout=100)
        self.assertTrue(lock.acquire())
        self.assertTrue(lock.owned())
        self.assertFalse(rival.acquire(blocking=False))
        self.assertTrue(rival.locked())
        self.assertTrue(lock.extend(100))
        self.assertAlmostEqual(self.redis.ttl("lock"), 200, delta=30)
        self.assertTrue(lock.extend(500, replace_ttl=True))
        self.assertAlmostEqual(self.redis.ttl("lock"), 500, delta=30)
        self.assertTrue(lock.reacquire())
        self.assertAlmostEqual(self.redis.ttl("lock"), 100, delta=30)
        lock.release()
        self.assertTrue(rival.acquire(blocking=False))

    def test_an_expired_lock_passes_to_a_waiter(self) -> None:
        lock, waiter = self.redis.lock("lock", timeout=0.2), self.redis.lock("lock", timeout=100)
        self.assertTrue(lock.acquire())
        self.assertTrue(waiter.acquire(blocking_timeout=30))
        self.assertRaises(LockNotOwnedError, lock.reacquire)
        self.assertRaises(LockNotOwnedError, lock.release)
        self.assertTrue(waiter.owned())

    def test_a_contended_lock_loses_no_update(self) -> None:
        def increment(_: int) -> None:
            with self.redis.lock("lock", timeout=100, sleep=0.01):
                self.redis.set("n", int(self.redis.get("n") or 0) + 1)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(increment, range(40)))
        self.assertEqual(self.redis.get("n"), b"40")

    def test_an_eventual_database(self) -> None:
        cart = self.enter(connect(1))
        self.assertEqual(cart.pipeline().set("a", 1).expire("a", 100).get("a").execute(), [True, True, b"1"])
        self.assertIsNone(self.redis.get("a"))
        self.assertRaisesRegex(ResponseError, "^WRONGMODE", cart.incr, "a")
        self.assertRaisesRegex(ResponseError, "^WRONGMODE", cart.lock("lock").acquire)

    def test_the_client_cache_sees_a_field_expire(self) -> None:
        cached = self.enter(Redis.from_url(URL, protocol=3, cache_config=CacheConfig()))
        self.redis.hset("h", mapping={"a": 1, "b": 2})
        self.assertEqual(cached.hget("h", "a"), b"1")
        self.assertEqual(cached.get_cache().size, 1)
        self.assertEqual(self.redis.hpexpire("h", 300, "a"), [1])
        deadline = time.monotonic() + 30
        while cached.hget("h", "a") is not None:
            self.assertLess(time.monotonic(), deadline)

    def test_an_unsupported_type(self) -> None:
        self.assertRaisesRegex(ResponseError, "does not support search", self.redis.execute_command, "FT.INFO", "i")


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
