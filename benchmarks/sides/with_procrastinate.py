"""procrastinate with an async task, and orjson. It claims one job per statement, and deletes it after a success."""

from collections.abc import Awaitable, Callable
from typing import cast

import orjson
from procrastinate import App, PsycopgConnector
from procrastinate.types import JSONDict

from .work import AT_ONCE, Order, Payload, Work

CONNECTIONS = 4  # its default; it claims on one at a time


async def fill(work: Work) -> None:
    async with _app(work, work.handle).open_async() as app:
        await app.schema_manager.apply_schema_async()
        for chunk in work.chunks():
            jobs = cast(list[JSONDict], [{"payload": payload} for payload in chunk])
            await app.tasks["handle"].batch_defer_async(*jobs)


async def consume(work: Work) -> None:
    await run(work, work.handle, AT_ONCE, delete_jobs="successful")


async def run(work: Work, handler: Callable[[Order], Awaitable[None]], at_once: int, *, delete_jobs: str) -> None:
    async with _app(work, handler).open_async() as app:
        await app.run_worker_async(concurrency=at_once, delete_jobs=delete_jobs)


def _app(work: Work, handler: Callable[[Order], Awaitable[None]]) -> App:
    async def handle(payload: Payload) -> None:
        await handler(work.convert(payload))

    app = App(connector=PsycopgConnector(conninfo=work.plan.url, min_size=CONNECTIONS, json_loads=orjson.loads))
    app.task(name="handle")(handle)
    return app
