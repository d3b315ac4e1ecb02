"""Django Channels: messages between processes, by name and by group. Kinds: `core`, `pubsub`."""

import asyncio

import job
import redis
from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer

prefix = "{asgi}" if job.HAS_TAGS else "asgi"


async def main() -> None:
    layer = RedisPubSubChannelLayer if job.KIND == "pubsub" else RedisChannelLayer
    one = layer(hosts=[job.url(job.PORT)], prefix=prefix)
    two = layer(hosts=[job.url(job.OTHER_PORT)], prefix=prefix)

    async def receive(at: RedisChannelLayer, channel: str) -> str:
        return (await asyncio.wait_for(at.receive(channel), 10))["text"]

    def await_subscribers(port: int, channel: str, count: int) -> None:
        # This layer does not wait for SUBSCRIBE's reply, so a message at another node may be first.
        if job.KIND == "pubsub":
            with redis.Redis(port=port) as client:
                job.until(lambda: client.pubsub_numsub(channel)[0][1] == count)

    ann, bob = await one.new_channel(), await two.new_channel()
    await_subscribers(job.PORT, bob, 1)
    await one.send(bob, {"type": "chat", "text": "to bob"})
    job.check("by name", await receive(two, bob), "to bob")
    await one.group_add("room", ann)
    await two.group_add("room", bob)
    await_subscribers(job.OTHER_PORT, f"{prefix}__group__room", 2)
    await two.group_send("room", {"type": "chat", "text": "to all"})
    got = [await receive(one, ann), await receive(two, bob)]
    job.check("to a group", got, ["to all", "to all"])
    await one.group_discard("room", ann)
    await two.group_send("room", {"type": "chat", "text": "to who is left"})
    job.check("to who is left", await receive(two, bob), "to who is left")
    if job.KIND != "pubsub":
        await one.flush()


asyncio.run(asyncio.wait_for(main(), 30))
job.finish()
