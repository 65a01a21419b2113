"""`Depends` of FastAPI and FastStream, which also judge the order of calls."""

import asyncio
import sqlite3
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from contextvars import ContextVar
from logging import Logger
from pathlib import Path
from typing import Annotated, Any

import fastapi
import faststream
import httpx
import pytest
from fastapi import Depends
from faststream.kafka import KafkaBroker, TestKafkaBroker
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from streamfw import Ack, App, Batch, Drop, Header, Message, Publisher, Router, State, subscriber
from streamfw.asyncapi.document import document_of
from streamfw.errors import Unsupported
from streamfw.testing import TestApp


class Order(BaseModel):
    id: int


def service(depends: Any, header: Any, log: list[object], blocking: bool, fails: bool) -> tuple[Any, list[Any]]:
    """Return a handler and its further dependencies, as written for one framework."""

    def counter() -> int:
        log.append("counter")
        return log.count("counter")

    def connection(number: int = depends(counter, use_cache=False)) -> Iterator[str]:
        log.append("connect")
        try:
            yield f"connection {number}"
        except ValueError as error:
            log.append(f"connection sees {error}")
            raise
        finally:
            log.append("disconnect")

    async def session(link: Annotated[str, depends(connection)], tenant: str = header()) -> AsyncIterator[str]:
        log.append(f"begin {tenant}")
        try:
            yield f"session on {link}"
            log.append("commit")
        finally:
            log.append("close")

    class Stock:
        def __init__(self, order: Order, link: str = depends(connection), page: int = 7) -> None:
            log.append(("stock", order.id, link, page))

    class Guard:
        def __call__(self) -> Iterator[None]:
            log.append("guard")
            yield
            log.append("unguard")

    inner = session if not blocking or depends is Depends else connection  # FastStream refuses async ones there

    def ship(order: Order, stock: Annotated[Stock, depends(Stock)], db: str = depends(inner)) -> None:
        log.append(("handler", order.id, type(stock).__name__, db))
        if fails:
            raise ValueError("no tea")

    async def ship_async(order: Order, stock: Annotated[Stock, depends(Stock)], db: str = depends(inner)) -> None:
        ship(order, stock, db)

    return ship if blocking else ship_async, [depends(Guard())]


async def on_fastapi(handler: Any, dependencies: list[Any]) -> None:
    web = fastapi.FastAPI()
    web.post("/", dependencies=dependencies)(handler)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://test") as client:
        await client.post("/", json={"id": 1}, headers={"tenant": "acme"})


async def on_faststream(handler: Any, dependencies: list[Any]) -> None:
    broker = KafkaBroker("127.0.0.1:1", logger=None)
    broker.subscriber("orders", dependencies=dependencies)(handler)
    async with TestKafkaBroker(broker):
        await broker.publish({"order": {"id": 1}, "page": 7}, "orders", headers={"tenant": "acme"})


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("blocking", [False, True])
@pytest.mark.parametrize(("peer", "run"), [(fastapi, on_fastapi), (faststream, on_faststream)], ids=["api", "stream"])
async def test_the_same_calls_as_there(peer: Any, run: Any, blocking: bool, fails: bool) -> None:
    there: list[object] = []
    here: list[object] = []
    with suppress(ValueError):
        await run(*service(peer.Depends, peer.Header, there, blocking, fails))
    handler, dependencies = service(peer.Depends, peer.Header, here, blocking, fails)
    app = App(subscriber("orders", dependencies=dependencies, attempts=1)(handler))
    async with TestApp(app, raise_errors=False) as tb:
        await tb.publish("orders", Order(id=1), headers={"tenant": "acme"})
        await tb.settle()
        tb.assert_acked(handler, times=0 if fails else 1)
    assert "disconnect" in there
    assert here == there


async def test_defaults_are_made_for_each_message() -> None:
    async def here(handler: Any, dependencies: list[Any]) -> None:
        async with TestApp(App(subscriber("orders", dependencies=dependencies)(handler))) as tb:
            for _ in range(2):
                await tb.publish("orders", Order(id=1), headers={"tenant": "acme"})
            await tb.settle()

    seen: list[object] = []

    def provider(
        number: Annotated[int, fastapi.Header(default_factory=lambda: len(seen))],
        who: Annotated[str, fastapi.Header(validation_alias="tenant")],
        first: list[int] = fastapi.Query([]),
        second: Annotated[list[int], fastapi.Query()] = [],  # noqa: B006
    ) -> None:
        seen.append((number, who, first + second))
        first.append(1)
        second.append(2)

    async def ship(order: Order) -> None: ...

    for run in (on_fastapi, here):
        await run(ship, [Depends(provider)])
    assert seen == [(number, "acme", []) for number in range(3)]


async def test_generic_and_inherited_classes_are_providers() -> None:
    """taskiq-python/taskiq#122, fastapi/fastapi#446."""

    class Repository[T]:
        def __init__(self, link: Annotated[str, Depends(lambda: "db")]) -> None:
            self.link = link

    elsewhere = type("Orders", (Repository,), {"__module__": "sqlite3"})

    @subscriber("orders")
    async def ship(
        order: Order, one: Annotated[Repository[Order], Depends()], other: Annotated[Any, Depends(elsewhere)]
    ) -> str:
        return f"{one.link} {other.link}"

    async with App(ship, broker="memory://").running() as app:
        assert await app.request("orders", Order(id=1), str) == "db db"


async def test_providers_take_what_handlers_take() -> None:
    seen: list[object] = []

    def field(id: int, log: faststream.Logger) -> str:
        assert isinstance(log, Logger)
        return str(id)

    async def all_of_it(
        message: Message,
        pool: Annotated[dict, State],
        out: Annotated[Publisher[int], "out"],
        tenant: Annotated[str, Header("tenant")],
        x_size: Annotated[int, fastapi.Header()],
        absent: str | None = fastapi.Header(None),
        limit: int = fastapi.Query(10),
    ) -> None:
        seen.extend([message.key, pool, out.name, tenant, x_size, absent, limit])

    router = Router(dependencies=[Depends(all_of_it)])

    @router.subscriber("orders", dependencies=[Depends(lambda: seen.append("own"))])
    async def ship(order: Order, number: int = faststream.Depends(field)) -> None:
        seen.append(number)

    def size(orders: list[Order], messages: list[Message]) -> int:
        assert [one.name for one in messages] == ["many", "many"]
        return len(orders)

    @subscriber("many", batch=Batch(2, wait=1))
    def count(size: Annotated[int, Depends(size)]) -> None:
        seen.append(size)

    app = App(router, count)
    async with TestApp(app, state=[{"a": 1}]) as tb:
        await tb.publish("orders", Order(id=5), key="k", headers={"tenant": "acme", "x-size": "3"})
        await tb.settle()
        await app.publish_many("many", [Order(id=1), Order(id=2)])
        await tb.settle()
        assert [one.compiled.body for one in app.build().subscribers] == [Order, Order]
        assert "Order" in str(document_of(app))
    assert seen == ["k", {"a": 1}, "out", "acme", 3, None, 10, "own", 5, 2]


@pytest.mark.parametrize(
    ("ending", "sees", "acked"),
    [("raise Ack", "nothing", 1), ("return Drop", "Drop", 0), ("fail", "KeyError", 0), ("hang", "CancelledError", 0)],
)
async def test_a_cleanup_sees_the_end_and_cannot_hide_it(ending: str, sees: str, acked: int) -> None:
    seen: list[str] = []

    def swallowing() -> Iterator[None]:
        try:
            yield
            seen.append("nothing")
        except BaseException as error:
            seen.append(type(error).__name__)

    @subscriber("orders", dependencies=[Depends(swallowing)], attempts=1, timeout=60)
    async def ship(order: int) -> object:
        if ending == "hang":
            begun.set()
            await asyncio.Event().wait()
        if ending == "return Drop":
            return Drop
        raise Ack if ending == "raise Ack" else KeyError

    begun = asyncio.Event()
    async with TestApp(App(ship), raise_errors=False) as tb:
        await tb.publish("orders", 1)
        if ending == "hang":
            await begun.wait()
            await tb.advance(100)
        await tb.settle()
        tb.assert_acked(ship, times=acked)
    assert seen == [sees]


async def test_a_def_handler_shares_its_thread_and_context_with_providers() -> None:
    tenant, seen = ContextVar[str]("tenant"), []

    async def scoped() -> AsyncIterator[None]:
        token = tenant.set("acme")
        yield
        tenant.reset(token)

    @subscriber("orders", dependencies=[Depends(scoped)])
    def ship(order: int, thread: int = Depends(lambda: threading.get_ident())) -> None:
        seen.append((tenant.get(), thread == threading.get_ident()))

    async with TestApp(App(ship)) as tb:
        await tb.publish("orders", 1)
        await tb.settle()
    assert seen == [("acme", True)]


async def test_cleanups_are_inside_the_transaction(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        db.execute("create table sold (id)")

    def plain(order: int, session: Session) -> Iterator[None]:
        yield
        session.execute(text(f"insert into sold values ({order})"))
        assert order > 0

    async def awaited(order: int, session: AsyncSession) -> AsyncIterator[None]:
        yield
        await session.execute(text(f"insert into sold values ({order})"))
        assert order > 0

    @subscriber("a", transactional=True, attempts=1)
    def first(order: int, _: None = Depends(plain)) -> None: ...

    @subscriber("b", transactional=True, attempts=1, dependencies=[Depends(awaited)])
    async def second(order: int) -> None: ...

    async with TestApp(
        App(first, second, name="default", broker=f"sqlite:///{tmp_path}/db"), live=True, raise_errors=False
    ) as tb:
        for name, order in (("a", 1), ("a", -1), ("b", 2), ("b", -2)):
            await tb.publish(name, order)
        await tb.settle()
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        assert sorted(db.execute("select id from sold")) == [(1,), (2,)]


def user_of(request: fastapi.Request) -> str:
    raise AssertionError


async def test_overrides_last_for_one_test() -> None:
    seen: list[str] = []

    def greeting(user: str = Depends(user_of)) -> str:
        return f"hello {user}"

    @subscriber("orders")
    async def ship(order: int, words: str = Depends(greeting)) -> None:
        seen.append(words)

    def fake(message: Message) -> str:
        return message.name

    app, web = App(ship), fastapi.FastAPI()
    web.dependency_overrides[user_of] = fake
    async with TestApp(app, dependency_overrides=web.dependency_overrides) as tb:
        await tb.publish("orders", 1)
        await tb.settle()
        web.dependency_overrides.clear()
        with pytest.raises(Unsupported, match="dependency_overrides has changed"):
            await tb.publish("orders", 1)
    assert seen == ["hello orders"]
    with pytest.raises(ExceptionGroup, match="provider user_of takes request: Request, which a message cannot give"):
        app.build()


def query(page: int) -> int:
    return page


@pytest.mark.parametrize(
    ("options", "mistake"),
    [
        ({"dependencies": [Depends(query)]}, "provider query takes page: int, which a message cannot give"),
        ({"dependencies": [query]}, "is no Depends"),
        ({"dependencies": Depends(query)}, "a list is needed"),
        ({"dependencies": [Depends()]}, "Depends takes a function or a class"),
        ({"dependencies": [Depends(query)], "run_in": "process"}, "providers stay in the app's own process"),
        ({"jobs_per_process": 2}, "it replaces child processes"),
        ({"jobs_per_process": 0}, "0: a whole number of at least 1 is needed"),
    ],
)
def test_mistakes_are_found_at_build(options: dict[str, Any], mistake: str) -> None:
    def ship(order: int) -> None: ...

    with pytest.raises(ExceptionGroup, match=mistake):
        App(subscriber("orders", **options)(ship)).build()


def test_without_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    @subscriber("orders")
    def ship(order: int, zero: int = Depends(lambda: 0)) -> None: ...

    monkeypatch.delitem(sys.modules, "streamfw.engine.assembly.parameters.provider_calls", raising=False)
    monkeypatch.setitem(sys.modules, "fast_depends", None)
    with pytest.raises(ExceptionGroup, match=r"pip install 'streamfw\[depends\]'"):
        App(ship).build()


def test_a_sole_parameter_whose_provider_cannot_be_called_is_refused() -> None:
    class Basket(BaseModel):
        orders: list[Order]

    class Mailer: ...

    @subscriber("baskets")
    def pack(basket: Basket = Depends()) -> None: ...

    @subscriber("mails")
    def send(message: Message, mailer: Mailer = Depends(user_of)) -> None: ...

    for handler in (pack, send):
        with pytest.raises(ExceptionGroup, match="Remove Depends from a parameter that should get the body"):
            App(handler, broker="memory://").build()


async def test_a_marker_or_a_session_wins_over_a_default_with_depends(tmp_path: Path) -> None:
    seen: list[object] = []

    @subscriber("orders", transactional=True)
    async def ship(
        order: Order,
        pool: Annotated[dict, State] = Depends(user_of),
        session: AsyncSession = Depends(user_of),
    ) -> None:
        seen.extend([order, pool, isinstance(session, AsyncSession)])

    app = App(ship, name="default", broker=f"sqlite:///{tmp_path}/db")
    async with TestApp(app, live=True, state=[{}]) as tb:
        await tb.publish("orders", Order(id=1))
        await tb.settle()
    assert seen == [Order(id=1), {}, True]
