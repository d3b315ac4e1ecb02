"""What a client must do in a cell of the matrix. The checks are the same for every library."""

from dataclasses import dataclass

from cluster import Cluster, expect, poll


@dataclass
class Cell:
    """One library in one mode, connected to one set-up."""

    library: str
    mode: str
    cluster: Cluster
    client: object = None

    @property
    def name(self):
        return f"{self.library}_{self.mode}".replace("-", "_")

    @property
    def is_cluster(self):
        return self.mode.startswith("cluster")

    @property
    def has_replica_reads(self):
        return self.mode == "cluster-replicas"

    def keys(self, purpose):
        """Keys of every master."""
        return [f"{{{tag}}}{self.name}:{purpose}" for tag in self.cluster.tags]

    def masters(self):
        if self.is_cluster:
            return self.client.masters()
        return [self.cluster.read_master(self.cluster.ports[0])]

    def expect_read(self, what, read, expected):
        """Only a replica may lag behind an acknowledged write."""
        if self.has_replica_reads:
            poll(lambda: expect(what, read(), expected))
        else:
            expect(what, read(), expected)


def expect_error(action, text):
    try:
        action()
    except Exception as error:
        if text not in str(error):
            raise
    else:
        raise AssertionError(f"succeeded, expected the error {text!r}")


def check_masters(cell):
    if cell.is_cluster:
        expect("known masters", len(cell.masters()), 3 if cell.cluster.setup.scans_own_slots else 1)


def check_scan_and_count(cell):
    cell.cluster.flush()
    keys = sorted(key for index in range(4) for key in cell.keys(index))
    cell.client.mset(dict.fromkeys(keys, "value"))
    cell.expect_read("count", cell.client.count, len(keys))
    cell.expect_read("scan", lambda: sorted(cell.client.scan(5)), keys)


def check_pipeline_order(cell):
    commands, replies = [], []
    values = dict.fromkeys(cell.keys("pipeline"), "")
    for letter in "abcd":
        # Each key grows at its own rate, so that swapped replies differ.
        for length, key in enumerate(values, 1):
            values[key] += letter * length
            commands.append(["append", key, letter * length])
            replies.append(len(values[key]))
            if not cell.has_replica_reads:
                commands.append(["get", key])
                replies.append(values[key])
    expect("replies", cell.client.pipeline(commands), replies)
    cell.expect_read("values", lambda: {key: cell.client.get(key) for key in values}, values)


def check_several_keys(cell):
    keys = cell.keys("several")
    cell.client.mset({key: key for key in keys})
    cell.expect_read("MGET", lambda: cell.client.mget(["missing", *keys]), [None, *keys])
    expect("DEL", cell.client.delete(["missing", *keys]), len(keys))
    cell.expect_read("MGET after DEL", lambda: cell.client.mget(keys), [None] * len(keys))


def check_replica_reads(cell):
    # Only the layout `together` shows replicas.
    if cell.has_replica_reads and cell.cluster.setup.has_replicas:
        before = cell.cluster.count_replica_reads()
        for key in cell.keys("missing"):
            expect("GET", cell.client.get(key), None)
        expect("a replica was read", cell.cluster.count_replica_reads() > before, True)


def check_script(cell):
    keys = cell.keys("script")
    # With the cell's name in it, no node has the script yet.
    source = f"return redis.call('INCR', KEYS[1]) -- {cell.name}"
    for calls in 1, 2:
        expect("replies", cell.client.script(source, keys), [calls] * len(keys))


def check_function(cell):
    name, keys = cell.name, cell.keys("function")
    function = "function(keys) return redis.call('INCR', keys[1]) end"
    cell.client.function_load(f"#!lua name={name}\nredis.register_function('{name}', {function})")
    expect("FCALL", cell.client.fcall(name, keys), [1] * len(keys))
    cell.client.function_delete(name)
    for connection in cell.cluster.connections.values():
        expect("FUNCTION LIST after DELETE", connection.function_list(name), [])


CHECKS = [
    check_masters,
    check_scan_and_count,
    check_pipeline_order,
    check_several_keys,
    check_replica_reads,
    check_script,
    check_function,
]


def write_before_failover(cell):
    for key in cell.keys("before"):
        cell.client.set(key, key)


def check_failover(cell):
    """The same client writes to the slots of all former masters, and reads old and new keys."""

    def attempt():
        for key in cell.keys("after"):
            cell.client.set(key, key)
        for key in cell.keys("before") + cell.keys("after"):
            expect("GET", cell.client.get(key), key)

    poll(attempt)


def check_slot_map_reloaded(cell):
    """Redirections make the client forget the dead master, so a key's commands go to one node."""

    def attempt():
        for key in cell.keys("after"):
            cell.client.set(key, key)
        expect("dead masters", set(cell.masters()) - set(cell.cluster.processes), set())

    poll(attempt)
