"""Child processes that answer questions. They are forked from a process that has imported everything already."""

import asyncio
import gc
import logging
import multiprocessing
import os
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from benchmarks.harness.loops import run

Answers = Mapping[str, Callable[[], object]]
Role = Callable[[], AbstractAsyncContextManager[Answers]]
"""The work of a child. It runs while the context is open, and has a function for each question."""
PATIENCE = 90.0  # seconds


@dataclass(frozen=True)
class Child:
    """A running process."""

    pid: int
    pipe: Connection

    async def ask(self, question: str) -> Any:
        """Return its answer. The first one comes when its role has started. Raises `EOFError` if it has failed."""
        self.pipe.send(question)
        async with asyncio.timeout(PATIENCE):
            return await _receive(self.pipe)


@asynccontextmanager
async def started(loop: str, *roles: Role) -> AsyncIterator[list[Child]]:
    """Run each role in a process, until the context ends. Wait until all have started."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([f"{__package__}.roles"])
    processes, children = [], []
    try:
        for role in roles:
            ours, theirs = context.Pipe()
            process = context.Process(target=_main, args=(role, theirs, loop), daemon=True)
            process.start()
            theirs.close()
            processes.append(process)
            children.append(Child(process.pid or 0, ours))
        for child in children:
            await child.ask("")
        yield children
    finally:
        for child in children:
            child.pipe.close()
        deadline = asyncio.get_running_loop().time() + 15
        for process in processes:
            process.join(max(0.0, deadline - asyncio.get_running_loop().time()))
            process.kill()
            process.join()


def _main(role: Role, pipe: Connection, loop: str) -> None:
    async def serve() -> None:
        async with role() as answers:
            with suppress(EOFError, ConnectionError):
                while True:
                    question = await _receive(pipe)
                    pipe.send(answers[question]() if question else None)

    gc.freeze()  # a collection would copy all pages that are shared with the other children
    logging.getLogger("aiokafka").setLevel(logging.ERROR)  # it warns of every rebalance
    run(serve(), loop)


async def _receive(pipe: Connection) -> Any:
    readable, loop = asyncio.Event(), asyncio.get_running_loop()
    loop.add_reader(pipe.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(pipe.fileno())
    os.set_blocking(pipe.fileno(), True)  # uvloop has changed that, and a long answer comes in parts
    return pipe.recv()
