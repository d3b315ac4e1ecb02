<?php
// Symfony's locks, tagged cache and rate limits. Kind `messages`: its queue, which is a stream with a group.

declare(strict_types=1);

require __DIR__ . '/job.php';

use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\Store\RedisStore;
use Symfony\Component\Messenger\Bridge\Redis\Transport\Connection;
use Symfony\Component\Messenger\Bridge\Redis\Transport\RedisTransport;
use Symfony\Component\Messenger\Envelope;
use Symfony\Component\Messenger\Stamp\DelayStamp;
use Symfony\Component\Messenger\Transport\Serialization\PhpSerializer;
use Symfony\Component\RateLimiter\RateLimiterFactory;
use Symfony\Component\RateLimiter\Storage\CacheStorage;
use Symfony\Contracts\Cache\ItemInterface;

load(...array_map(fn ($part) => "Symfony/Component/$part", ['Lock', 'Cache', 'RateLimiter']));

final class Note
{
    public function __construct(public int $number)
    {
    }
}

function client(int $port): Redis
{
    $client = new Redis();
    $client->connect('127.0.0.1', $port);
    return $client;
}

function messages(): array
{
    $transport = function (int $port): RedisTransport {
        return new RedisTransport(Connection::fromDsn("redis://127.0.0.1:$port/messages"), new PhpSerializer());
    };
    $sender = $transport(PORT);
    foreach (range(0, 9) as $number) {
        $stamps = $number % 5 === 0 ? [new DelayStamp(300)] : [];
        $sender->send(new Envelope(new Note($number), $stamps));
    }
    $receiver = $transport(OTHER_PORT);
    $done = [];
    for ($end = microtime(true) + 10; microtime(true) < $end && count($done) < 10;) {
        foreach ($receiver->get() as $envelope) {
            $done[] = $envelope->getMessage()->number;
            $receiver->ack($envelope);
        }
    }
    sort($done);
    return $done;
}

if (KIND === 'messages') {
    load('Symfony/Component/Messenger/Bridge/Redis');
    attempt('messages', messages(...), range(0, 9));
    finish();
}

$locks = new LockFactory(new RedisStore(client(PORT)));
$others = new LockFactory(new RedisStore(client(OTHER_PORT)));

attempt('lock', function () use ($locks, $others): array {
    $lock = $locks->createLock('lock:door', 30);
    $got = [$lock->acquire(), $others->createLock('lock:door', 30)->acquire()];
    $lock->refresh(60);
    $got[] = $lock->getRemainingLifetime() > 30;
    $lock->release();
    return [...$got, $others->createLock('lock:door', 30)->acquire()];
}, [true, false, true, true]);

attempt('lock for readers', function () use ($locks, $others): array {
    $one = $locks->createLock('lock:book', 30);
    $two = $others->createLock('lock:book', 30);
    $got = [$one->acquireRead(), $two->acquireRead(), $others->createLock('lock:book', 30)->acquire()];
    $one->release();
    $two->release();
    return $got;
}, [true, true, false]);

attempt('tags', function (): array {
    $cache = new RedisTagAwareAdapter(client(PORT));
    $store = fn (string $key, string $tag, int $value) => $cache->get(
        $key,
        function (ItemInterface $item) use ($tag, $value): int {
            $item->tag($tag);
            return $value;
        },
    );
    $got = [$store('a', 'people', 1), $store('b', 'towns', 2), $store('a', 'people', 3)];
    $cache->invalidateTags(['people']);
    return [...$got, $store('a', 'people', 4), $store('b', 'towns', 5)];
}, [1, 2, 1, 4, 2]);

attempt('rate limit', function () use ($locks): array {
    $rule = ['id' => 'login', 'policy' => 'sliding_window', 'limit' => 3, 'interval' => '1 minute'];
    $limits = new RateLimiterFactory($rule, new CacheStorage(new RedisAdapter(client(PORT))), $locks);
    return array_map(fn () => $limits->create('ann')->consume()->isAccepted(), range(1, 5));
}, [true, true, true, false, false]);
finish();
