"""Tests Django's RedisCache backend against a store. Usage: django_cache.py URL"""

import asyncio
import sys
import time
import unittest

from django.conf import settings
from django.core.cache import caches
from redis.exceptions import ResponseError

BACKEND = "django.core.cache.backends.redis.RedisCache"


class Unconditional:
    """The methods that work in both modes."""

    alias: str

    def setUp(self) -> None:
        self.cache = caches[self.alias]
        self.cache.clear()
        self.addCleanup(self.cache.close)

    def assert_expires(self, key: str) -> None:
        deadline = time.monotonic() + 30
        while self.cache.has_key(key):
            self.assertLess(time.monotonic(), deadline, f"{key} does not expire")
            time.sleep(0.02)

    def test_set_get_delete(self) -> None:
        for value in (42, "text", b"\x00\xff", None, {"nested": [1.5, True]}):
            self.cache.set("key", value)
            self.assertEqual(self.cache.get("key", "default"), value)
        self.assertTrue(self.cache.has_key("key"))
        self.assertTrue(self.cache.delete("key"))
        self.assertFalse(self.cache.delete("key"))
        self.assertEqual(self.cache.get("key", "default"), "default")

    def test_many(self) -> None:
        values = {f"key{n}": [n] for n in range(50)}
        self.assertEqual(self.cache.set_many(values), [])
        self.assertEqual(self.cache.get_many([*values, "missing"]), values)
        self.cache.delete_many(list(values)[1:])
        self.assertEqual(self.cache.get_many(values), {"key0": [0]})
        self.cache.clear()
        self.assertEqual(self.cache.get_many(values), {})

    def test_timeouts_and_touch(self) -> None:
        self.cache.set("kept", 1, timeout=2)
        self.assertTrue(self.cache.touch("kept", timeout=None))
        self.cache.set("touched", 1, timeout=None)
        self.assertTrue(self.cache.touch("touched", timeout=1))
        self.assertFalse(self.cache.touch("missing"))
        self.cache.set("zero", 1, timeout=0)
        self.assertNotIn("zero", self.cache)
        self.cache.set_many({"many": 1}, timeout=1)
        self.cache.set("set", 1, timeout=2)
        for key in ("touched", "many", "set"):
            self.assert_expires(key)
        self.assertIn("kept", self.cache)

    def test_versions(self) -> None:
        self.cache.set("key", "value")
        self.assertEqual(self.cache.incr_version("key"), 2)
        self.assertIsNone(self.cache.get("key"))
        self.assertEqual(self.cache.decr_version("key", version=2), 1)
        self.assertEqual(self.cache.get("key"), "value")

    def test_async(self) -> None:
        asyncio.run(self.cache.aset("key", "value"))
        self.assertEqual(asyncio.run(self.cache.aget("key")), "value")


class Strong(Unconditional, unittest.TestCase):
    alias = "default"

    def test_add_and_get_or_set(self) -> None:
        self.assertTrue(self.cache.add("key", "first"))
        self.assertFalse(self.cache.add("key", "second"))
        self.assertEqual(self.cache.get_or_set("key", "third"), "first")
        self.assertEqual(self.cache.get_or_set("new", lambda: "computed"), "computed")

    def test_incr_and_decr(self) -> None:
        self.assertRaises(ValueError, self.cache.incr, "n")
        self.cache.set("n", 1)
        self.assertEqual(self.cache.incr("n", 10), 11)
        self.assertEqual(self.cache.decr("n", 20), -9)
        self.assertEqual(self.cache.get("n"), -9)


class Eventual(Unconditional, unittest.TestCase):
    alias = "eventual"

    def test_conditional_methods_are_rejected(self) -> None:
        self.cache.set("n", 1)
        for method in (self.cache.add, self.cache.incr, self.cache.decr):
            self.assertRaisesRegex(ResponseError, "^WRONGMODE", method, "n", 1)
        self.assertRaisesRegex(ResponseError, "^WRONGMODE", self.cache.get_or_set, "missing", 1)


if __name__ == "__main__":
    settings.configure(
        CACHES={
            "default": {"BACKEND": BACKEND, "LOCATION": f"{sys.argv[1]}/0"},
            "eventual": {"BACKEND": BACKEND, "LOCATION": f"{sys.argv[1]}/1"},
        }
    )
    unittest.main(argv=sys.argv[:1])
