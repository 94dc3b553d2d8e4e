"""A counter, a lock and a shopping cart with redis-py. Usage: shop.py redis://HOST:PORT"""

import sys

from redis import Redis
from redis.backoff import NoBackoff
from redis.retry import Retry


def connect(url: str, database: int) -> Redis:
    # A client that resends INCR after a lost connection may count twice.
    return Redis.from_url(url, db=database, decode_responses=True, retry=Retry(NoBackoff(), 0))


def main(url: str) -> None:
    # Database 0 is strong: a quorum has each acknowledged write, so counters and locks survive a failover.
    strong = connect(url, 0)
    print("order number:", strong.incr("orders"))

    with strong.lock("lock:checkout", timeout=30):
        rival = strong.lock("lock:checkout", timeout=30).acquire(blocking=False)
        print("second lock attempt:", "acquired" if rival else "rejected")

    # Database 1 is eventual: every store accepts writes, even during a partition. The last write to a key wins, so
    # each item has its own key.
    cart = connect(url, 1)
    cart.mset({"alice:apples": 3, "alice:pears": 2})
    for key in sorted(cart.scan_iter("alice:*")):
        print("cart:", key, "=", cart.get(key))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: shop.py redis://HOST:PORT")
    main(sys.argv[1])
