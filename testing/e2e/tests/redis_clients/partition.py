"""Runs django-redis, Django's cache sessions and the rate limiter of `limits` on both sides of a partition.

Usage: partition.py URL URL. partition.rs describes the steps.
"""

import sys
import time
from collections.abc import Callable

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from django.test import override_settings
from limits import RateLimitItemPerHour
from limits.storage import RedisStorage
from limits.strategies import FixedWindowRateLimiter

TIMEOUT = 60
HOUR = 3600
LIMIT = RateLimitItemPerHour(10)


def expect(found: object, expected: object) -> None:
    assert found == expected, f"{found!r}, not {expected!r}"


def eventually(read: Callable[[], object], expected: object) -> None:
    deadline = time.monotonic() + TIMEOUT
    while read() != expected and time.monotonic() < deadline:
        time.sleep(0.05)
    expect(read(), expected)


def step(name: str) -> None:
    print(name, flush=True)
    sys.stdin.readline()


class Site:
    """The applications that use one store."""

    def __init__(self, name: str, url: str) -> None:
        self.name = name
        self.cache = caches[name]
        self.limiter = FixedWindowRateLimiter(RedisStorage(url))

    def session(self, key: str | None = None) -> SessionStore:
        with override_settings(SESSION_CACHE_ALIAS=self.name):
            return SessionStore(key)

    def log_in(self, user: str) -> str:
        session = self.session()
        session["user"] = user
        session.save()
        return session.session_key

    def users(self, keys: list[str]) -> list[str | None]:
        return [self.session(key).get("user") for key in keys]

    def hits(self, client: str) -> int:
        return self.limiter.storage.get(LIMIT.key_for(client))

    def work(self, requests: int) -> None:
        """Uses the cache and the limiter, and expects to see only this side's writes."""
        self.cache.set(f"page:{self.name}", {"by": self.name}, timeout=HOUR)
        expect(self.cache.get(f"page:{self.name}"), {"by": self.name})
        expect(self.cache.add(f"page:{self.name}", "other"), False)
        expect(self.cache.touch(f"kept:{self.name}", timeout=3 * HOUR), True)
        expect(self.cache.delete_pattern(f"old:{self.name}:*"), 2)
        expect(self.cache.incr("views", requests), 100 + requests)
        for client in ("known", "new"):
            expect([self.limiter.hit(LIMIT, client) for _ in range(requests)], [True] * requests)
        expect([self.hits("known"), self.hits("new")], [3 + requests, requests])
        expect([self.limiter.hit(LIMIT, f"greedy:{self.name}") for _ in range(11)], [True] * 10 + [False])

    def state(self) -> dict[str, object]:
        return {
            "views": self.cache.get("views"),
            "pages": self.cache.get_many(["page:a", "page:b"]),
            "old": len(self.cache.keys("old:*")),
            "touched": [self.cache.ttl(f"kept:{name}") > 2 * HOUR for name in "ab"],
            "hits": [self.hits("known"), self.hits("new")],
        }


def main(urls: dict[str, str]) -> None:
    backend = "django_redis.cache.RedisCache"
    settings.configure(CACHES={name: {"BACKEND": backend, "LOCATION": url} for name, url in urls.items()})
    a, b = (Site(name, url) for name, url in urls.items())

    a.cache.set("views", 100, timeout=HOUR)
    a.cache.set_many({"kept:a": 1, "kept:b": 1}, timeout=HOUR)
    a.cache.set_many({f"old:{name}:{number}": 1 for name in "ab" for number in (1, 2)}, timeout=HOUR)
    expect(a.limiter.hit(LIMIT, "known", cost=3), True)
    sessions = [a.log_in("early"), a.log_in("leaving")]
    eventually(lambda: (b.state(), b.users(sessions)), (a.state(), ["early", "leaving"]))
    step("ready")

    a.work(3)
    b.work(4)
    b.session(sessions[1]).flush()
    sessions += [a.log_in("ada"), b.log_in("bob")]
    expect(a.users(sessions), ["early", "leaving", "ada", None])
    expect(b.users(sessions), ["early", None, None, "bob"])
    step("written")

    pages = {f"page:{name}": {"by": name} for name in "ab"}
    merged = {"views": 107, "pages": pages, "old": 0, "touched": [True, True], "hits": [10, 7]}
    for site in (a, b):
        eventually(site.state, merged)
        eventually(lambda site=site: site.users(sessions), ["early", None, "ada", "bob"])
        # Both sides began the window of "new", and it still ends.
        reset = site.limiter.get_window_stats(LIMIT, "new").reset_time
        assert HOUR / 2 < reset - time.time() <= HOUR + 1, reset
    # Neither side reached the limit alone.
    expect([a.limiter.hit(LIMIT, "known"), b.limiter.hit(LIMIT, "known")], [False, False])
    step("merged")


if __name__ == "__main__":
    main({"a": sys.argv[1], "b": sys.argv[2]})
