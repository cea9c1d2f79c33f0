"""Tests redis-py's pipelines, optimistic transactions and Lock."""

import os
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

try:
    import redis
except ImportError as error:
    print(error)
    sys.exit(77)

print("redis-py", redis.__version__)
clients = [redis.from_url(f"redis://{server}") for server in os.environ["SERVERS"].split(",")]
client, other = clients[:2]


class RedisPy(unittest.TestCase):
    def test_pipeline(self):
        replies = client.pipeline().set("a", 1).set("b", 5).incr("a").mget("a", "b").execute()
        self.assertEqual(replies, [True, True, 2, [b"2", b"5"]])
        self.assertEqual(other.mget("a", "b"), [b"2", b"5"])

    def test_pipeline_continues_after_error(self):
        pipe = client.pipeline().set("text", "x").incr("text").append("text", "y")
        self.assertRaisesRegex(redis.ResponseError, "not an integer", pipe.execute)
        self.assertEqual(other.get("text"), b"xy")

    def test_watch_conflict(self):
        with client.pipeline() as pipe:
            pipe.watch("watched")
            other.set("watched", "theirs")
            pipe.multi()
            pipe.set("watched", "mine")
            self.assertRaises(redis.WatchError, pipe.execute)
        self.assertEqual(client.get("watched"), b"theirs")

    def test_concurrent_transactions(self):
        def increment(pipe):
            count = int(pipe.get("count") or 0)
            pipe.multi()
            pipe.set("count", count + 1)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda i: clients[i % 3].transaction(increment, "count"), range(60)))
        self.assertEqual(client.get("count"), b"60")

    def test_lock(self):
        with client.lock("lock", timeout=3600) as lock:
            self.assertFalse(other.lock("lock").acquire(blocking=False))
            lock.extend(3600)
            self.assertGreater(other.ttl("lock"), 3600)
            lock.reacquire()
            self.assertLess(other.ttl("lock"), 4000)
        self.assertTrue(lock.acquire(blocking=False))
        other.set("lock", "theirs")
        self.assertRaises(redis.exceptions.LockNotOwnedError, lock.release)
        self.assertEqual(client.get("lock"), b"theirs")


unittest.main()
