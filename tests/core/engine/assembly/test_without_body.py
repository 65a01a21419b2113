"""A handler needs no parameter for the body. The body is then not decoded, so it may be anything."""

import sqlite3
from contextlib import closing
from typing import Annotated

import pytest
from fastapi import Depends

from streamfw import App, Batch, Header, QueueTable, subscriber
from streamfw.asyncapi.document import document_of
from streamfw.testing import TestApp
from tests.core.blocking_handlers import takes_nothing
from tests.helpers import eventually


class Cache:
    pass


async def test_in_the_loop_in_a_thread_and_for_a_batch():
    seen = []

    @subscriber("a")
    async def in_loop() -> None:
        seen.append("loop")

    @subscriber("a", group="thread")
    def in_thread(tenant: Annotated[str, Header("tenant")]) -> None:
        seen.append(tenant)

    @subscriber("a", group="batch", batch=Batch(5))
    async def for_batch() -> None:
        seen.append("batch")

    @subscriber("a", group="provided")
    async def provided(cache: Annotated[Cache, Depends(lambda: Cache())]) -> None:
        seen.append(type(cache).__name__)

    app = App(in_loop, in_thread, for_batch, provided, broker="memory://")
    async with TestApp(app) as test:
        await test.publish("a", b"\xff no JSON", headers={"tenant": "acme"})
    assert sorted(seen) == ["Cache", "acme", "batch", "loop"]
    assert len(document_of(app)["operations"]) == 4


@pytest.mark.slow
async def test_in_a_process():
    async with App(takes_nothing, broker="memory://").running() as app:
        assert await app.request("nothing", b"\xff", str, timeout=120) == "done"


@pytest.mark.parametrize("batch", [None, Batch(5)])
async def test_for_the_rows_of_a_table(tmp_path, batch):
    calls = []
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        db.executescript("create table work (id integer primary key, until integer); insert into work values (1, null)")

    @subscriber(QueueTable("work", id="id", form="lease", leased_until="until"), batch=batch)
    async def work() -> None:
        calls.append(1)

    async with App(work, broker=f"sqlite:///{tmp_path}/db").running():
        await eventually(lambda: calls)
