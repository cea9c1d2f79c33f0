<?php
// Tests Laravel's cache, locks and rate limiter with the stock connections: the
// cache is in database 1, and everything else is in database 0.

use Illuminate\Cache\{RateLimiter, RedisStore, Repository};
use Illuminate\Redis\RedisManager;

require __DIR__ . '/common.php';
load('Illuminate/Cache', 'Illuminate/Redis');

$caches = array_map(function ($server) {
    [$host, $port] = explode(':', $server);
    $redis = new RedisManager(null, 'phpredis', [
        'options' => ['prefix' => 'laravel_database_'],
        'default' => ['host' => $host, 'port' => $port, 'database' => '0'],
        'cache' => ['host' => $host, 'port' => $port, 'database' => '1'],
    ]);
    return new Repository(new RedisStore($redis, 'laravel_cache', 'cache'));
}, servers());
[$cache, $other] = $caches;

// add uses a script, and putMany uses a transaction.
same(true, $cache->put('user', ['id' => 1], 3600));
same(['id' => 1], $other->remember('user', 3600, fn () => 'loaded'));
same(false, $other->add('user', 'new', 3600));
same(true, $cache->forget('user'));
same(true, $other->add('user', 'new', 3600));
same(true, $cache->putMany(['a' => 'x', 'b' => 'y'], 3600));
same(['a' => 'x', 'b' => 'y', 'c' => null], $other->many(['a', 'b', 'c']));
same(5, $cache->increment('count', 5));
same(4, $other->decrement('count'));

// Only the holder can release a lock.
$mine = $cache->lock('lock', 3600);
$theirs = $other->lock('lock', 3600);
same(true, $mine->get());
same(false, $theirs->release());
same(false, $theirs->get());
same(true, $mine->release());
same(true, $theirs->get());

// The rate limit is shared by all servers.
$allowed = 0;
for ($i = 0; $i < 12; $i++) {
    $limiter = new RateLimiter($caches[$i % 3]);
    $allowed += (int) $limiter->attempt('login', 5, fn () => true, 3600);
}
same(5, $allowed);
same(true, $limiter->availableIn('login') > 0);
$limiter->clear('login');
same(false, $limiter->tooManyAttempts('login', 5));

// Flushing the cache leaves database 0 alone.
$default = $cache->getRedis()->connection();
$default->set('session', 'kept');
same(null, $default->get('laravel_cache:a'));
$other->flush();
same(null, $cache->get('a'));
same('kept', $default->get('session'));
