"""streaq without results, and without a log line per task."""

from streaq import Worker

from .work import AT_ONCE, Payload, Work


async def fill(work: Work) -> None:
    async with _worker(work) as worker:
        for chunk in work.chunks():
            await worker.enqueue_many([worker.registry["handle"].enqueue(payload) for payload in chunk])


async def consume(work: Work) -> None:
    await _worker(work).run_async()


def _worker(work: Work) -> Worker:
    async def handle(payload: Payload) -> None:
        await work.handle(work.convert(payload))

    worker = Worker(work.plan.url, concurrency=AT_ONCE if work.plan.is_real else 32, prefetch=2 * AT_ONCE)
    worker.task(name="handle", ttl=0, silent=True)(handle)
    return worker
