"""Measures the readers of a table's changes.

`Sample.client` is the CPU of everything that delivers them: the server's processes that decode the log, the receivers,
and a relay with its broker. The server's process that inserts the rows is only in `Sample.extra`.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from benchmarks.harness import Sample, tree_cpu
from benchmarks.harness.loops import run
from streamfw import App, subscriber
from streamfw_postgres import PostgresBroker, Wal
from streamfw_postgres.capture import capture
from tests.helpers import eventually

from .children import PATIENCE, Answers, Child, started
from .grid import CHANGE_RATE, DECODING, Readers, Transport, check_ids
from .roles import INSERT, Event, Order, Plan
from .senders import NOTE
from .servers import Servers
from .stage import Stage, staged

_DECODERS = "select array(select active_pid from pg_replication_slots where database = current_database() and active)"


def measure(servers: Servers, readers: Readers, loop: str, count: int) -> Sample:
    """Insert `count` rows at the fixed rate. Raises `WrongIds`."""
    with staged(servers, Transport(readers.name, "redis" if readers.captured else "reader"), loop) as stage:
        return run(_measure(stage, readers, count), loop)


@asynccontextmanager
async def _relay(plan: Plan) -> AsyncIterator[Answers]:
    async with capture(PostgresBroker(plan.dsn, auto_migrate=True), plan.url, ["orders"], name=plan.name).running():
        yield {}


@asynccontextmanager
async def _receiver(plan: Plan, readers: Readers, group: int) -> AsyncIterator[Answers]:
    seen: list[int] = []

    @subscriber(Wal("orders", shards=readers.shards), dead_letter=None)
    async def take(order: Order) -> None:
        seen.append(order.id)

    @subscriber(plan.name, dead_letter=None)
    async def take_event(event: Event) -> None:
        seen.append(event.after.id)

    def shards() -> float:
        return app.snapshot().subscribers[0].source.get("shards", 1)

    broker = plan.url if readers.captured else PostgresBroker(plan.dsn, auto_migrate=True)
    app = App(take_event if readers.captured else take, name=f"group{group}", broker=broker)
    async with app.running():
        yield {"count": seen.__len__, "seen": lambda: seen, "shards": shards}


async def _measure(stage: Stage, readers: Readers, count: int) -> Sample:
    sent, slots = 0, 1 if readers.captured else readers.groups * readers.shards
    receivers: list[Child] = []

    async def answers(question: str) -> list[object]:
        return [await one.ask(question) for one in receivers]

    async def all_read() -> bool:
        return len(await stage.sql.fetchval(_DECODERS)) == slots and set(await answers("shards")) == {1}

    async def all_handled() -> bool:
        return bool(sum([await one.ask("count") for one in receivers]) >= sent * readers.groups)

    async def insert(rows: int) -> None:
        nonlocal sent
        began = time.monotonic()
        for row in range(rows):
            await asyncio.sleep(began + row / CHANGE_RATE - time.monotonic())
            await stage.sql.execute(INSERT, sent, f"customer-{sent}", NOTE)
            sent += 1
        await eventually(all_handled, PATIENCE)

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(stage.open())
        roles = [partial(_receiver, stage.plan, readers, group) for group in range(readers.groups)] * readers.shards
        receivers += await stack.enter_async_context(started(stage.loop, *roles))
        pids = {"inserting us": [stage.sql.get_server_pid()], "receivers us": [one.pid for one in receivers]}
        if readers.captured:
            (relay,) = await stack.enter_async_context(started(stage.loop, partial(_relay, stage.plan)))
            pids |= {"capture us": [relay.pid], "broker us": stage.pids["broker"]}
        await eventually(all_read, PATIENCE)
        await insert(count // 8)
        pids[DECODING] = await stage.sql.fetchval(_DECODERS)
        before, began = {who: sum(map(tree_cpu, some)) for who, some in pids.items()}, time.monotonic()
        await insert(count)
        wall = time.monotonic() - began
        spent = {who: sum(map(tree_cpu, some)) - before[who] for who, some in pids.items()}
        for group in range(readers.groups):
            ids = [number for one in receivers[group :: readers.groups] for number in await one.ask("seen")]
            check_ids(range(sent), processed=ids)
    extra = {who: seconds / count * 1e6 for who, seconds in spent.items()}
    return Sample(count, wall, sum(spent.values()) - spent["inserting us"], extra=extra)
