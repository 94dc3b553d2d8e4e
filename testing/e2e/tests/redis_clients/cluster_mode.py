"""Tests the commands that redis-py and valkey-glide route specially in a Cluster. Usage: cluster_mode.py PORT"""

import sys
import time
import unittest

import glide_sync as glide
from redis.cluster import RedisCluster

HOST, PORT = "127.0.0.1", int(sys.argv[1])
TIMEOUT = 60
KEYS = sorted(f"key:{number}".encode() for number in range(50))
SCRIPT = "return redis.call('INCRBY', KEYS[1], ARGV[1])"


class RedisPy(unittest.TestCase):
    def setUp(self) -> None:
        self.redis = RedisCluster(HOST, PORT, socket_timeout=TIMEOUT)
        self.addCleanup(self.redis.close)
        self.redis.flushdb()

    def test_pipelined_keys_count_once(self) -> None:
        pipeline = self.redis.pipeline()
        for key in KEYS:
            pipeline.set(key, key).get(key)
        self.assertEqual(pipeline.execute()[1::2], KEYS)
        self.assertEqual(sorted(self.redis.scan_iter(count=7)), KEYS)
        # By default, it sends KEYS to one node.
        for nodes in (RedisCluster.PRIMARIES, *([None] if len(self.redis.get_primaries()) == 1 else [])):
            self.assertEqual(sorted(self.redis.keys(target_nodes=nodes)), KEYS)
            self.assertEqual(self.redis.dbsize(target_nodes=nodes), len(KEYS))

    def test_keys_that_share_a_slot_by_chance(self) -> None:
        values = {f"plain:{number * number}": b"%d" % number for number in range(500)}
        self.assertLess(len(set(map(self.redis.keyslot, values))), len(values))
        self.redis.mset_nonatomic(values)
        self.assertEqual(self.redis.mget_nonatomic(list(values)), list(values.values()))

    def test_sharded_channels(self) -> None:
        subscriber, received = self.redis.pubsub(), set()
        self.addCleanup(subscriber.close)
        subscriber.ssubscribe("a", "b", "c")
        deadline = time.monotonic() + TIMEOUT
        while len(received) < 3 and time.monotonic() < deadline:
            for channel in "abc":
                self.redis.spublish(channel, channel)
            message = subscriber.get_sharded_message(timeout=0.1)
            received.update([message["data"]] if message and message["type"] == "smessage" else [])
        self.assertEqual(received, {b"a", b"b", b"c"})

    def test_transaction(self) -> None:
        self.assertEqual(self.redis.pipeline(transaction=True).incr("x{a}").incrby("y{a}", 2).execute(), [1, 2])

    def test_script(self) -> None:
        sha = self.redis.script_load(SCRIPT)
        self.assertEqual(self.redis.script_exists(sha), [True])
        self.assertEqual(self.redis.evalsha(sha, 1, "counter", 5), 5)

    def test_consumer_group(self) -> None:
        self.redis.xgroup_create("stream", "group", mkstream=True)
        entry = self.redis.xadd("stream", {"field": "value"})
        self.redis.xreadgroup("group", "consumer", {"stream": ">"})
        self.assertEqual([group["pending"] for group in self.redis.xinfo_groups("stream")], [1])
        self.assertEqual(self.redis.xinfo_stream("stream")["last-generated-id"], entry)


class Glide(unittest.TestCase):
    def setUp(self) -> None:
        config = glide.GlideClusterClientConfiguration(
            [glide.NodeAddress(HOST, PORT)],
            request_timeout=TIMEOUT * 1000,
            advanced_config=glide.AdvancedGlideClusterClientConfiguration(connection_timeout=TIMEOUT * 1000),
        )
        self.client = glide.GlideClusterClient.create(config)
        self.addCleanup(self.client.close)
        self.client.flushdb()

    def test_pipelined_keys_count_once(self) -> None:
        batch = glide.ClusterBatch(is_atomic=False)
        for key in KEYS:
            batch.set(key, key).get(key)
        self.assertEqual(self.client.exec(batch, raise_on_error=True)[1::2], KEYS)
        cursor, scanned = glide.ClusterScanCursor(), []
        while not cursor.is_finished():
            cursor, page = self.client.scan(cursor, count=7)
            scanned += page
        self.assertEqual(sorted(scanned), KEYS)
        self.assertEqual(sorted(self.client.custom_command(["KEYS", "*"])), KEYS)
        self.assertEqual(self.client.dbsize(), len(KEYS))

    def test_script(self) -> None:
        self.assertEqual(self.client.invoke_script(glide.Script(f"{SCRIPT} + 1"), ["counter"], ["5"]), 6)

    def test_consumer_group(self) -> None:
        self.client.xadd("stream", [("field", "value")])
        self.client.xgroup_create("stream", "group", "0")
        self.client.xreadgroup({"stream": ">"}, "group", "consumer")
        self.assertEqual([group[b"pending"] for group in self.client.xinfo_groups("stream")], [1])


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
