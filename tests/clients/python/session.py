"""Plays tests/clients/session.json by redis-py: session.py plain|cluster HOST:PORT."""

import json
import os
import pathlib
import struct
import sys

import redis
from redis.commands.search import reducers
from redis.commands.search.aggregation import AggregateRequest
from redis.commands.search.field import NumericField, TagField, TextField, VectorField
from redis.commands.search.index_definition import IndexDefinition, IndexType
from redis.commands.search.query import Query

TAGS = ["{a}", "{b}", "{c}", "{d}", "{e}", "{f}", "{g}", "{h}"]


def meaning(value):
    """A reply as numbers' digits, text, None and lists."""
    if isinstance(value, bytes):
        return value.decode()
    if isinstance(value, dict):
        return [meaning(part) for pair in value.items() for part in pair]
    if isinstance(value, (list, tuple, set)):
        return [meaning(part) for part in value]
    if value is None or isinstance(value, (bool, str)):
        return value
    return f"{value:g}" if isinstance(value, float) else str(value)


def fits(got, want, tag):
    if isinstance(want, dict):
        if "any" in want:
            return True
        if "set" in want:
            return sorted(got) == sorted(key.replace("{t}", tag) for key in want["set"])
        if "min" in want:
            return want["min"] <= int(got) <= want["max"]
        return False
    if isinstance(want, list):
        return (
            isinstance(got, list)
            and len(got) == len(want)
            and all(fits(one, other, tag) for one, other in zip(got, want))
        )
    if got is True:
        return want in ("OK", "PONG", 1)
    if got is False:
        return want in (0, None)
    if want is None:
        return got is None
    return got == str(want)


def play(client, kind):
    session = json.loads((pathlib.Path(__file__).parent.parent / "session.json").read_text())
    count = 0
    for tag in TAGS:
        # The last command tidies up; it also does so after a run that broke off.
        client.execute_command(*(word.replace("{t}", tag) for word in session[-1]["command"]))
        for row in session:
            if kind == "cluster" and row.get("only") == "plain":
                continue
            command = [word.replace("{t}", tag) for word in row["command"]]
            want = row["reply"]
            try:
                # What the library's own set(…, get=True) would add: SET answers a value then.
                options = {"get": True} if command[0] == "SET" and "GET" in command else {}
                got = meaning(client.execute_command(*command, **options))
            except redis.ResponseError as error:
                got = error
                is_right = isinstance(want, dict) and want.get("error", "\0") in str(error)
            else:
                is_right = fits(got, want, tag)
            if not is_right:
                sys.exit(f"client redis-py {kind}: {command}: {got!r}, expected {want!r}")
            count += 1
    return count


def own_methods(client, kind):
    for i in range(100):
        assert client.set(f"py:{i}", i, ex=1000) is True
    for i in range(100):
        assert client.get(f"py:{i}") == str(i).encode()
        assert 990 <= client.ttl(f"py:{i}") <= 1000
    pipeline = client.pipeline(transaction=False)
    for i in range(100):
        pipeline.incr(f"py:{i}")
    assert pipeline.execute() == [i + 1 for i in range(100)]
    if kind == "cluster":
        assert client.mget_nonatomic("py:1", "py:2", "py:none") == [b"2", b"3", None]
        assert client.mset_nonatomic({"py:a": 1, "py:b": 2}) is not None
    else:
        assert client.mget("py:1", "py:2", "py:none") == [b"2", b"3", None]
        assert client.mset({"py:a": 1, "py:b": 2}) is True
    found = {key for key in client.scan_iter(match="py:*", count=10)}
    assert len(found) == 102, len(found)
    assert client.delete(*found) == 102
    return 512


def documents(client: redis.Redis | redis.RedisCluster) -> int:
    docs, key, other = client.json(), "{py}order", "{py}other"
    order = {"name": "Zoë", "paid": False, "items": [{"price": 5}, {"price": 20.5}]}
    assert docs.set(key, "$", order) is True
    assert docs.set(key, "$", {}, nx=True) is None
    assert docs.get(key) == order
    assert docs.get(key, "$.items[?(@.price > 10)]") == [{"price": 20.5}]
    assert docs.numincrby(key, "$..price", 1) == [6, 21.5]
    assert docs.arrappend(key, "$.items", {"price": 1}) == [3]
    assert docs.toggle(key, "$.paid") == [1]
    assert docs.merge(key, "$", {"items": None}) is True
    assert docs.mset([(key, "$.name", "Ann"), (other, "$", {"name": "Bo"})]) is True
    assert docs.mget([key, other], "$.name") == [["Ann"], ["Bo"]]
    assert docs.get(key) == {"name": "Ann", "paid": True}
    assert docs.delete(key) + docs.delete(other) == 2
    return 13


def search(client: redis.Redis | redis.RedisCluster) -> int:
    items, orders = client.ft("py-items"), client.ft("py-orders")
    vector = VectorField("place", "HNSW", {"TYPE": "FLOAT32", "DIM": 2, "DISTANCE_METRIC": "L2"})
    fields = [TextField("title"), TagField("colour"), NumericField("price", sortable=True), vector]
    items.create_index(fields, definition=IndexDefinition(prefix=["py-item:"]))
    # Without a hash tag, the documents are in many slots.
    for i in range(20):
        item = {"title": f"reading lamp {i}", "colour": ["red", "blue"][i % 2], "price": i}
        client.hset(f"py-item:{i}", mapping={**item, "place": struct.pack("<2f", i, 0)})
    assert int(items.info()["num_docs"]) == 20

    query = Query("lamps @colour:{red} @price:[4 +inf]").sort_by("price", asc=False)
    found = items.search(query.return_fields("price").paging(1, 2))
    assert found.total == 8
    page = [(doc.id, doc.price) for doc in found.docs]
    assert page == [("py-item:16", "16"), ("py-item:14", "14")]
    query = Query("@colour:{blue}=>[KNN 2 @place $to AS distance]").sort_by("distance")
    found = items.search(query.return_fields("distance"), {"to": struct.pack("<2f", 7.5, 0)})
    nearest = [(doc.id, float(doc.distance)) for doc in found.docs]
    assert nearest == [("py-item:7", 0.25), ("py-item:9", 2.25)]
    sums = AggregateRequest("*").group_by("@colour", reducers.sum("@price").alias("sum"))
    rows = meaning(items.aggregate(sums.sort_by("@sum")).rows)
    assert rows == [["colour", "red", "sum", "90"], ["colour", "blue", "sum", "100"]]
    assert sorted(meaning(items.tagvals("colour"))) == ["blue", "red"]

    client.json().set("py-order:1", "$", {"name": "Zoë", "tags": ["gift", "paid"]})
    definition = IndexDefinition(prefix=["py-order:"], index_type=IndexType.JSON)
    orders.create_index([TagField("$.tags[*]", as_name="tag")], definition=definition)
    [order] = orders.search("@tag:{paid}").docs
    assert json.loads(order.json)["name"] == "Zoë"
    orders.dropindex()
    assert client.delete("py-order:1") == 1
    items.dropindex(delete_documents=True)
    assert client.exists("py-item:7") == 0
    return 33


def bloom_filters(client: redis.Redis | redis.RedisCluster) -> int:
    filters = client.bf()
    assert filters.create("py-seen", 0.001, 2, expansion=3)
    assert filters.madd("py-seen", "a", "b", "c", "a") == [1, 1, 1, 0]
    assert filters.mexists("py-seen", "c", "d") == [1, 0]
    info = filters.info("py-seen")
    assert (info.capacity, info.filterNum, info.insertedNum) == (8, 2, 3)
    assert client.delete("py-seen") == 1
    return 5


def main():
    kind, address = sys.argv[1:]
    host, port = address.rsplit(":", 1)
    library = redis.RedisCluster if kind == "cluster" else redis.Redis
    client = library(host=host, port=int(port))
    count = play(client, kind) + own_methods(client, kind)
    if "CLIENTS_WITHOUT_MODULES" not in os.environ:
        count += documents(client) + search(client) + bloom_filters(client)
    client.close()
    print(f"client redis-py {redis.__version__} {kind} ok ({count} commands)")


main()
