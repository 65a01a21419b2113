"""taskiq without results. Of its brokers for Redis, only the one on streams acknowledges."""

from taskiq.api import run_receiver_task
from taskiq.serializers import ORJSONSerializer
from taskiq_redis import RedisStreamBroker

from .work import AT_ONCE, CLAIM, Payload, Work


async def fill(work: Work) -> None:
    broker = await _started(work)
    for chunk in work.chunks():
        for payload in chunk:
            await broker.find_task("handle").kiq(payload)
    await broker.shutdown()


async def consume(work: Work) -> None:
    await run_receiver_task(await _started(work), validate_params=False, max_async_tasks=AT_ONCE, max_prefetch=AT_ONCE)


async def _started(work: Work) -> RedisStreamBroker:
    async def handle(payload: Payload) -> None:
        await work.handle(work.convert(payload))

    broker = RedisStreamBroker(work.plan.url, work.plan.name, xread_count=CLAIM, max_connection_pool_size=AT_ONCE + 2)
    broker.with_serializer(ORJSONSerializer())
    broker.register_task(handle, "handle")
    await broker.startup()
    return broker
