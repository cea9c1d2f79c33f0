"""Tests Django's cache API with the client library named by the first argument."""

import importlib
import os
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

LIBRARY = sys.argv.pop(1)
BACKEND, LOCATION = {
    "redis": ("django.core.cache.backends.redis.RedisCache", "redis://%s"),
    "django_redis": ("django_redis.cache.RedisCache", "redis://%s/1"),
    "pymemcache": ("django.core.cache.backends.memcached.PyMemcacheCache", "%s"),
    "pylibmc": ("django.core.cache.backends.memcached.PyLibMCCache", "%s"),
}[LIBRARY]

try:
    import django
    from django.conf import settings
    from django.core.cache import caches

    print("Django", django.__version__, LIBRARY, importlib.import_module(LIBRARY).__version__)
    if LIBRARY == "redis" and django.VERSION < (4,):
        raise ImportError("the built-in Redis back end needs Django 4 or later")
except ImportError as error:
    print(error)
    sys.exit(77)

ALIASES = ["default", "second", "third"]
settings.configure(CACHES={
    alias: {"BACKEND": BACKEND, "LOCATION": LOCATION % server}
    for alias, server in zip(ALIASES, os.environ["SERVERS"].split(","))
})
cache, other = caches["default"], caches["second"]


class Cache(unittest.TestCase):
    def test_set_add_delete(self):
        cache.set("user", {"name": "Zoë"})
        self.assertEqual(other.get("user"), {"name": "Zoë"})
        self.assertFalse(other.add("user", "new"))
        self.assertTrue(other.touch("user", 3600))
        self.assertTrue(cache.delete("user"))
        self.assertFalse(other.touch("user"))
        self.assertEqual(other.get_or_set("user", "new"), "new")

    def test_many(self):
        values = {f"many-{i}": str(i) for i in range(50)}
        self.assertFalse(cache.set_many(values))
        self.assertEqual(other.get_many([*values, "missing"]), values)
        cache.delete_many(values)
        self.assertEqual(other.get_many(values), {})

    def test_timeout_zero_does_not_cache(self):
        cache.set("zero", "old", timeout=None)
        self.assertEqual(other.get("zero"), "old")
        cache.set("zero", "new", timeout=0)
        self.assertIsNone(other.get("zero"))
        cache.set_many({"zero": "new"}, timeout=0)
        self.assertIsNone(other.get("zero"))

    def test_concurrent_incr(self):
        self.assertRaises(ValueError, cache.incr, "count")
        cache.set("count", 0)
        with ThreadPoolExecutor(8) as pool:
            counts = pool.map(lambda i: caches[ALIASES[i % 3]].incr("count"), range(200))
        self.assertEqual(sorted(counts), list(range(1, 201)))
        self.assertEqual(other.decr("count", 50), 150)

    def test_clear(self):
        cache.set("cleared", 1)
        other.clear()
        self.assertIsNone(cache.get("cleared"))


class DjangoRedis(Cache):
    def test_lock(self):
        with cache.lock("lock", timeout=3600):
            self.assertFalse(other.lock("lock").acquire(blocking=False))
        self.assertTrue(other.lock("lock").acquire(blocking=False))

    def test_delete_pattern(self):
        cache.set_many({"kept": 1, **{f"page-{i}": i for i in range(30)}})
        self.assertEqual(other.delete_pattern("page-*"), 30)
        self.assertEqual(cache.keys("page-*"), [])
        self.assertEqual(cache.get("kept"), 1)

    def test_incr_keeps_expiry(self):
        cache.set("expiring", 1, timeout=3600)
        cache.incr("expiring")
        self.assertGreater(other.ttl("expiring"), 0)
        self.assertTrue(cache.persist("expiring"))
        self.assertIsNone(other.ttl("expiring"))


unittest.main(defaultTest="DjangoRedis" if LIBRARY == "django_redis" else "Cache", warnings="ignore")
