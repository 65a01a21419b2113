"""Groups of processes on a shared reader."""

import asyncio
import logging
import multiprocessing
from collections.abc import AsyncIterator, Iterable, MutableSequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection as Pipe
from typing import cast
from uuid import uuid4

from benchmarks.harness import Sample, Window
from benchmarks.harness.loops import run
from streamfw import App, Outgoing, Shared, subscriber
from streamfw.broker import Connection
from streamfw.brokerkit.shared.reader import SharedReader
from streamfw.contracts.store.journals import JournalStore
from streamfw.message import new_message_id
from streamfw_postgres import Log, PostgresBroker
from streamfw_postgres.connection import PostgresConnection

BODY, KEYS = bytes(200), 5000


@dataclass(frozen=True)
class Group:
    """A new group on the log `name`."""

    processes: int
    name: str
    dsn: str
    loop: str
    group: str = field(default_factory=lambda: uuid4().hex)


async def _warm(store: PostgresConnection) -> None:
    """Connect, and let the server compile its functions."""
    log = await store.open_log(Log(uuid4().hex))
    reader = await SharedReader.open(log, JournalStore.of(store), "warm")
    for _ in range(6):
        await send(store, log.name, [1])
        await reader.receive(1, 600)
    await reader.close()


async def _member(group: Group, counts: MutableSequence[int], number: int, pipe: Pipe) -> None:
    @subscriber(Shared(Log(group.name)), group=group.group, ordered_by="key")
    async def nothing(body: bytes) -> None: ...

    async def subscribe() -> None:
        await app.resume(nothing)
        counters = app.build().subscribers[0].pump.counters
        while True:
            await asyncio.sleep(0.02)
            counts[number] = counters.acked

    app = App(nothing, name="default", broker=group.dsn)
    await app.pause(nothing)
    async with app.running():
        await asyncio.gather(*(_warm(cast(PostgresConnection, app.connection())) for _ in range(3)))
        pipe.send("ready")
        await asyncio.to_thread(pipe.recv)
        work = asyncio.create_task(subscribe())
        work.add_done_callback(lambda task: task.cancelled() or task.result())  # the loop logs a failure
        await asyncio.to_thread(pipe.recv)
        work.cancel()
        await asyncio.wait([work])


def _main(group: Group, counts: MutableSequence[int], number: int, pipe: Pipe) -> None:
    logging.getLogger("streamfw").setLevel(logging.ERROR)
    run(_member(group, counts, number, pipe), group.loop)


class Members:
    """Connected processes that wait for `begin`. `counts`: the durable acknowledgements of each."""

    def __init__(self, group: Group) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__])
        self.counts = context.RawArray("q", group.processes)
        self._pipes, theirs = zip(*[context.Pipe() for _ in self.counts], strict=True)
        self._processes = [
            context.Process(target=_main, args=(group, self.counts, *place), daemon=True) for place in enumerate(theirs)
        ]
        for process, pipe in zip(self._processes, theirs, strict=True):
            process.start()
            pipe.close()
        for pipe in self._pipes:
            pipe.recv()
        self.pids = [process.pid or 0 for process in self._processes]

    def begin(self) -> None:
        for pipe in self._pipes:
            pipe.send("next")

    def end(self) -> None:
        self.begin()
        for process in self._processes:
            process.join()


async def send(connection: Connection, name: str, keys: Iterable[object]) -> None:
    """Publish one message per key."""
    some = [Outgoing(name=name, body=BODY, message_id=new_message_id(), key=str(key)) for key in keys]
    for error in filter(None, await connection.publish(some)):
        raise error


@asynccontextmanager
async def publisher(dsn: str, name: str) -> AsyncIterator[PostgresConnection]:
    """Create a log, and yield a connection that appends to it."""
    async with PostgresBroker(dsn).connect() as connection:
        assert isinstance(connection, PostgresConnection)
        await connection.log_store.create_log(Log(name))
        yield connection


async def drain(group: Group, server: int, count: int) -> Sample:
    """Empty a filled log, from opening the group to its last durable acknowledgement."""
    members = Members(group)
    try:
        with Window(server, members.pids) as window:
            members.begin()
            async with asyncio.timeout(60):
                while sum(members.counts) < count:  # noqa: ASYNC110 - other processes count
                    await asyncio.sleep(0.02)
    finally:
        members.end()
    return window.sample(count)
