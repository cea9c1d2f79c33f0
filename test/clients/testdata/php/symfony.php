<?php
// Tests Symfony's RedisAdapter, alone and inside the generic TagAwareAdapter.

use Symfony\Component\Cache\Adapter\{RedisAdapter, TagAwareAdapter};

require __DIR__ . '/common.php';
load('Symfony/Component/Cache');

function pool(int $server, string $namespace): RedisAdapter
{
    return new RedisAdapter(RedisAdapter::createConnection('redis://' . servers()[$server]), $namespace);
}

[$cache, $other, $unrelated] = [pool(0, 'app'), pool(1, 'app'), pool(2, 'unrelated')];
same(['id' => 1], $cache->get('user', fn () => ['id' => 1]));
same(['id' => 1], $other->get('user', fn () => 'loaded again'));
same(true, $other->delete('user'));
same(false, $cache->hasItem('user'));

foreach ($cache->getItems(['a', 'b']) as $key => $item) {
    $cache->saveDeferred($item->set($key)->expiresAfter(3600));
}
same(true, $cache->commit());
same('b', $other->getItem('b')->get());

// Each TagAwareAdapter remembers tag versions briefly, so every step uses a new one.
$tagged = new TagAwareAdapter($cache);
same(true, $tagged->save($tagged->getItem('page')->set('html')->tag('pages')));
same('html', (new TagAwareAdapter($other))->getItem('page')->get());
same(true, (new TagAwareAdapter($other))->invalidateTags(['pages']));
same(false, (new TagAwareAdapter($cache))->getItem('page')->isHit());

// clear removes only the pool's own namespace.
same(true, $unrelated->save($unrelated->getItem('a')->set('kept')));
same(true, $other->clear());
same(false, $cache->hasItem('a'));
same('kept', $unrelated->getItem('a')->get());
