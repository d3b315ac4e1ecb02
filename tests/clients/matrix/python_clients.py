"""redis-py and valkey-glide behind the methods that checks.py calls."""

import glide_sync as glide
import redis
from redis.cluster import ClusterNode, LoadBalancingStrategy

from cluster import DEADLINE_S, HOST, MASTER_NAME

# Its log of lost connections would bury the results.
glide.Logger.set_logger_config(glide.LogLevel.OFF)


class RedisPy:
    def __init__(self, mode, ports):
        self.is_cluster = mode.startswith("cluster")
        if mode == "plain":
            self.client = redis.Redis(HOST, ports[0])
        elif mode == "sentinel":
            self.client = redis.Sentinel([(HOST, port) for port in ports]).master_for(MASTER_NAME)
        else:
            is_replicas = mode == "cluster-replicas"
            strategy = LoadBalancingStrategy.ROUND_ROBIN_REPLICAS if is_replicas else None
            nodes = [ClusterNode(HOST, port) for port in ports]
            self.client = redis.RedisCluster(startup_nodes=nodes, load_balancing_strategy=strategy)

    def masters(self):
        return [node.port for node in self.client.get_primaries()]

    def pipeline(self, commands):
        pipeline = self.client.pipeline(transaction=False)
        for name, *args in commands:
            getattr(pipeline, name)(*args)
        return decode(pipeline.execute())

    def set(self, key, value):
        self.client.set(key, value)

    def get(self, key):
        return decode(self.client.get(key))

    def mset(self, values):
        (self.client.mset_nonatomic if self.is_cluster else self.client.mset)(values)

    def mget(self, keys):
        return decode((self.client.mget_nonatomic if self.is_cluster else self.client.mget)(keys))

    def delete(self, keys):
        return self.client.delete(*keys)

    def scan(self, page_size):
        return decode(list(self.client.scan_iter(count=page_size)))

    def count(self):
        if self.is_cluster:
            return self.client.dbsize(target_nodes=redis.RedisCluster.PRIMARIES)
        return self.client.dbsize()

    def script(self, source, keys):
        script = self.client.register_script(source)
        return [script(keys=[key]) for key in keys]

    def function_load(self, source):
        self.client.function_load(source)

    def function_delete(self, name):
        self.client.function_delete(name)

    def fcall(self, name, keys):
        return [self.client.fcall(name, 1, key) for key in keys]

    def close(self):
        self.client.close()


class Glide:
    def __init__(self, mode, ports):
        self.is_cluster = mode.startswith("cluster")
        addresses = [glide.NodeAddress(HOST, port) for port in ports]
        # The default timeouts, 250 ms and 2 s, are too short for a debug build on a busy machine.
        timeout_ms = DEADLINE_S * 1000
        options = {"request_timeout": timeout_ms}
        if mode == "cluster-replicas":
            options["read_from"] = glide.ReadFrom.PREFER_REPLICA
        if self.is_cluster:
            options["advanced_config"] = glide.AdvancedGlideClusterClientConfiguration(timeout_ms)
            config = glide.GlideClusterClientConfiguration(addresses, **options)
            self.client = glide.GlideClusterClient.create(config)
        else:
            options["advanced_config"] = glide.AdvancedGlideClientConfiguration(timeout_ms)
            config = glide.GlideClientConfiguration(addresses, **options)
            self.client = glide.GlideClient.create(config)

    def masters(self):
        addresses = self.client.client_id(glide.AllPrimaries())
        return [int(address.rpartition(b":")[2]) for address in addresses]

    def pipeline(self, commands):
        batch = (glide.ClusterBatch if self.is_cluster else glide.Batch)(is_atomic=False)
        for name, *args in commands:
            getattr(batch, name)(*args)
        return decode(self.client.exec(batch, raise_on_error=True))

    def set(self, key, value):
        self.client.set(key, value)

    def get(self, key):
        return decode(self.client.get(key))

    def mset(self, values):
        self.client.mset(values)

    def mget(self, keys):
        return decode(self.client.mget(keys))

    def delete(self, keys):
        return self.client.delete(keys)

    def scan(self, page_size):
        keys, cursor = [], glide.ClusterScanCursor() if self.is_cluster else b"0"
        while True:
            cursor, page = self.client.scan(cursor, count=page_size)
            keys += page
            if cursor.is_finished() if self.is_cluster else cursor == b"0":
                return decode(keys)

    def count(self):
        return self.client.dbsize()

    def script(self, source, keys):
        script = glide.Script(source)
        return [self.client.invoke_script(script, keys=[key]) for key in keys]

    def function_load(self, source):
        self.client.function_load(source)

    def function_delete(self, name):
        self.client.function_delete(name)

    def fcall(self, name, keys):
        return [self.client.fcall(name, keys=[key]) for key in keys]

    def close(self):
        self.client.close()


def decode(reply):
    if isinstance(reply, list):
        return [decode(item) for item in reply]
    return reply.decode() if isinstance(reply, bytes) else reply
