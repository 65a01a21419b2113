"""A loop on redis-py with hiredis. It does not trim the stream."""

from typing import cast

from redis.asyncio import Redis

from .work import CLAIM, Work

Entries = list[tuple[bytes, dict[bytes, bytes]]]


async def consume(work: Work) -> None:
    plan = work.plan
    client = Redis.from_url(plan.url, protocol=2)
    while True:
        streams = await client.xreadgroup(plan.group, "peer", {plan.name: ">"}, count=CLAIM, block=1000)
        for _, entries in cast(list[tuple[bytes, Entries]], streams):
            await work.handle_all([fields[b"body"] for _, fields in entries], work.decode)
            await client.xack(plan.name, plan.group, *[entry_id for entry_id, _ in entries])
