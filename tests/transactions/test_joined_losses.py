"""Programs that are right with separate sessions. Joined, they keep their result, or get an error or a warning."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import psycopg
import pytest
from dishka import Provider, Scope, make_async_container, provide
from sqlalchemy import JSON, ForeignKey, PoolProxiedConnection, event, select, text, update
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, contains_eager, mapped_column, relationship, selectinload

from streamfw import Message
from streamfw.integrations.dishka import FromDishka, setup_dishka
from tests.helpers import PATIENCE, eventually

from .layered import maker_of
from .service_layer import Account, balances, open_accounts
from .test_joined_neighbours import ONCE
from .test_joined_sessions import INSERT, app_of, maker, on, refusal, sales, sell  # noqa: F401

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def accounts(site, monkeypatch):
    monkeypatch.setattr("streamfw.orm.escapes._warned", set())
    open_accounts(site, [1, 2])


@pytest.fixture
async def blocking_maker(site):
    async with maker_of(site, blocking=True) as maker:
        yield maker


@on("sqlite")
@pytest.mark.parametrize("flushes", [False, True])
async def test_the_commit_of_a_provider_in_the_event_loop_is_written_or_refused(site, blocking_maker, flushes, caplog):
    class Services(Provider):
        @provide(scope=Scope.REQUEST)
        def session(self) -> Iterator[Session]:
            with blocking_maker.begin() as session:
                yield session

    def handler(n: int, session: FromDishka[Session]):
        session.get(Account, n).balance = 0
        if flushes:
            session.flush()

    app = app_of(site, blocking_maker, handler, **ONCE)
    setup_dishka(make_async_container(Services()), app)
    await site.handled(app, [1])
    assert (balances(site)[1], site.waiting("orders.dead")) == ((0, []) if flushes else (100, [1]))
    assert ("flush it in the handler" in caplog.text) is not flushes


@on("postgres")
async def test_a_row_stays_locked_until_middleware_commits_its_change(site, blocking_maker):
    session = blocking_maker()

    async def commit(message, call_next):
        result = await call_next(message)
        with suppress(psycopg.errors.LockNotAvailable):
            site.sql("select * from account for update nowait")
            raise AssertionError("the row is free")
        await asyncio.to_thread(session.commit)
        return result

    def handler(n: int):
        session.get(Account, n, with_for_update=True).balance -= 1

    await sales(site, blocking_maker, handler, attempts=1, middleware=[commit])
    assert balances(site)[1] == 99


@on("sqlite")
@pytest.mark.parametrize("begins", [False, True])
async def test_unflushed_changes_without_a_commit_are_discarded(site, blocking_maker, begins):
    def handler(n: int):
        session = blocking_maker()
        if begins:
            session.begin()
        session.get(Account, n).balance = 0

    await sales(site, blocking_maker, handler, **ONCE)
    assert balances(site)[1] == 100


@on("sqlite")
@pytest.mark.parametrize(
    ("place", "read"), [("def", "attribute"), ("to_thread", "get"), ("to_thread", "query"), ("to_thread", "merge")]
)
async def test_a_retry_does_not_trust_an_undone_commit(site, blocking_maker, place, read):
    session = blocking_maker(expire_on_commit=False)
    account = session.get(Account, 1)
    session.commit()
    reads = {
        "attribute": lambda: account,
        "get": lambda: session.get(Account, 1),
        "query": lambda: session.scalar(select(Account).filter_by(id=1)),
        "merge": lambda: session.merge(Account(id=1)),
    }

    def pay(n: int):
        if reads[read]().balance == 100:
            account.balance = 0
            session.commit()
        if place == "def":
            account.balance = 0  # an unflushed change that the failed attempt leaves behind

    async def in_thread(n: int):
        await asyncio.to_thread(pay, n)

    await sales(site, blocking_maker, pay if place == "def" else in_thread, workers=1)
    assert balances(site)[1] == 0


@on("sqlite")
@pytest.mark.parametrize("reads", [False, True])
async def test_the_expiry_keeps_what_the_retry_has_already_changed(site, blocking_maker, reads):
    session = blocking_maker(expire_on_commit=False)
    kept = session.scalars(select(Account).order_by(Account.id)).all()
    session.commit()

    def pay():
        kept[0].balance = 2
        if reads:
            session.get(Account, 2).balance -= 1
        session.commit()

    async def handler(n: int):
        await asyncio.to_thread(pay)

    await sales(site, blocking_maker, handler)
    assert balances(site) == {1: 2, 2: 99 if reads else 100}


@on("sqlite")
async def test_an_async_retry_can_read_what_it_has_kept(site, maker):
    kept = {}
    seen = []

    async def handler(n: int):
        if not kept:
            kept["settings"] = await session.get(Account, 2)
        seen.append(kept["settings"].balance)
        kept["account"] = await session.get(Account, 1)
        seen.extend(account.balance for account in kept.values())
        await session.execute(text("update account set balance = 0 where id = 1"))
        await session.refresh(kept["account"])
        await session.commit()

    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    assert seen == [100] * 6


@on("sqlite")
async def test_an_async_retry_can_read_the_key_of_what_it_has_changed(site, maker):
    async def handler(n: int):
        account.balance = account.id
        await session.commit()

    async with maker(expire_on_commit=False) as session:
        account = await session.get(Account, 2)
        await session.commit()
        await sales(site, maker, handler)
    assert balances(site)[2] == 2


@on("sqlite")
@pytest.mark.parametrize("queries_first", [False, True])
async def test_an_async_retry_can_read_the_columns_that_it_has_not_changed(site, maker, queries_first):
    class Base(DeclarativeBase): ...

    class Shop(Base):
        __tablename__ = "shop"
        id: Mapped[int] = mapped_column(primary_key=True)
        name: Mapped[str]
        sign: Mapped[str]
        version: Mapped[int] = mapped_column()
        __mapper_args__ = {"version_id_col": version}

    async def handler(n: int):
        if queries_first:
            await session.get(Account, 1)
            assert shop.sign == ""
        shop.sign = shop.name.upper()
        await session.commit()

    site.sql("create table shop (id integer primary key, name text, sign text, version integer)")
    site.sql("insert into shop values (1, 'tea', '', 1)")
    async with maker(expire_on_commit=False) as session:
        shop = await session.get(Shop, 1)
        await session.commit()
        await sales(site, maker, handler)
    assert site.sql("select sign, version from shop") == [("TEA", 2)]


class Base(DeclarativeBase): ...


class Rule(Base):
    __tablename__ = "rule"
    id: Mapped[int] = mapped_column(primary_key=True)
    shop_id: Mapped[int] = mapped_column(ForeignKey("shop.id"))


class Shop(Base):
    __tablename__ = "shop"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    visits: Mapped[int]
    rules: Mapped[list[Rule]] = relationship()


def open_shop(site):
    site.sql("create table shop as select 1 id, 'tea' name, 0 visits")
    site.sql("create table rule as select 1 id, 1 shop_id union select 2, 1 union select 3, 1")


@on("sqlite")
@pytest.mark.parametrize("way", ["expression", "bulk update"])
async def test_a_kept_counter_keeps_its_name_and_the_filter_of_its_collection(site, maker, way):
    async def handler(n: int):
        assert shop.name == "tea"
        await session.get(Account, 1)
        visits = Shop.visits + len(shop.rules)
        if way == "expression":
            shop.visits = visits
        else:
            await session.execute(update(Shop).values(visits=visits))
        await session.commit()

    open_shop(site)
    async with maker(expire_on_commit=False) as session:
        shop = await session.scalar(select(Shop).options(selectinload(Shop.rules.and_(Rule.id == 1))))
        await session.commit()
        await sales(site, maker, handler)
    assert site.sql("select visits from shop") == [(1,)]


@on("sqlite")
@pytest.mark.parametrize(
    ("loading", "change", "expected"),
    [
        ("all", "delete from rule where id = 2", {1, 2, 3}),
        ("all", "update rule set shop_id = 9 where id = 2", {1, 2, 3}),
        ("criteria", "update rule set shop_id = 1", {1, 2}),
        ("join", "update account set balance = 1", {1, 2}),
        ("join", "update rule set shop_id = 1", {1, 2}),
    ],
)
async def test_a_retry_finds_the_stored_members_of_a_collection(site, maker, loading, change, expected):
    queries = {
        "all": select(Shop).options(selectinload(Shop.rules)),
        "criteria": select(Shop).options(selectinload(Shop.rules.and_(Rule.id < 3))),
        "join": select(Shop).join(Shop.rules).where(Rule.id < 3).options(contains_eager(Shop.rules)),
    }
    shops = []

    async def handler(n: int):
        if not shops:
            await session.execute(text(change))
        shops.append((await session.scalars(queries[loading])).unique().one())
        await session.commit()

    open_shop(site)
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    assert {rule.id for rule in shops[1].rules} == expected


@on("sqlite")
@pytest.mark.parametrize("is_loaded_before", [True, False])
async def test_a_collection_keeps_its_filter_and_its_order(site, maker, is_loaded_before):
    query = select(Shop).join(Shop.rules).where(Rule.id < 3).order_by(Rule.id.desc())
    shops = []

    async def load():
        found = await session.scalars(query.options(contains_eager(Shop.rules)))
        shops.append(found.unique().one())
        await session.commit()

    async def handler(n: int):
        if is_loaded_before:
            await session.execute(text("update rule set shop_id = 1"))
        await load()

    open_shop(site)
    async with maker(expire_on_commit=False) as session:
        if is_loaded_before:
            await load()
        await sales(site, maker, handler)
    assert [rule.id for rule in shops[-1].rules] == [2, 1]


@on("sqlite")
async def test_a_kept_object_has_its_earlier_value_without_a_fetch(site, maker):
    async def handler(n: int):
        account.balance -= 1
        await session.commit()

    async with maker(expire_on_commit=False) as session:
        account = await session.get(Account, 1)
        await session.commit()
        await sales(site, maker, handler, [1, 2, 3], workers=1)
    assert balances(site)[1] == 97


@on("sqlite")
async def test_a_retry_does_not_trust_an_object_from_another_session(site, maker):
    async def handler(n: int):
        if kept and await session.get(Account, 3):
            return
        kept.append(Account(id=3, balance=7))
        async with maker(expire_on_commit=False) as short, short.begin():
            short.add(kept[-1])
        session.add(kept[-1])
        await session.get(Account, 1)
        await session.commit()

    kept = []
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    assert balances(site).get(3) == 7


class Cart(Base):
    __tablename__ = "cart"
    id: Mapped[int] = mapped_column(primary_key=True)
    items: Mapped[list[int]] = mapped_column(JSON)


@on("sqlite")
async def test_a_retry_does_not_trust_a_value_that_was_changed_in_place(site, maker):
    async def handler(n: int):
        await session.get(Cart, 1)
        cart.items.append(n)
        await session.execute(Cart.__table__.update().values(items=cart.items))
        await session.commit()

    site.sql("create table cart as select 1 id, '[]' items")
    async with maker(expire_on_commit=False) as session:
        cart = await session.get(Cart, 1)
        await session.commit()
        await sales(site, maker, handler)
    assert site.sql("select items from cart") == [("[1]",)]


@on("sqlite")
async def test_a_failure_reloads_no_object_that_it_has_left_alone(site, maker):
    async def handler(n: int):
        await session.get(Account, 404)
        await session.commit()

    sent = []
    async with maker(expire_on_commit=False) as session:
        cached = list(await session.scalars(select(Account)))
        await session.commit()
        event.listen(session.sync_session, "do_orm_execute", sent.append)
        await sales(site, maker, handler)
    assert (len(sent), [account.balance for account in cached]) == (2, [100, 100])


@on("sqlite")
async def test_a_kept_row_stays_readable_when_the_retry_closes_its_session(site, blocking_maker):
    session = blocking_maker(expire_on_commit=False)
    settings = session.get(Account, 2)
    session.commit()

    def handler(n: int, message: Message):
        session.get(Account, 1).balance -= 1
        session.commit()
        if message.attempt == 2:
            session.close()

    await sales(site, blocking_maker, handler, workers=1)
    assert (balances(site)[1], settings.balance) == (99, 100)


@on("sqlite")
@pytest.mark.parametrize("way", ["add", "merge"])
async def test_a_retry_inserts_its_object_again(site, blocking_maker, way):
    session = blocking_maker(expire_on_commit=False)
    kept = [Account(id=3, balance=7)]

    def insert():
        kept.append(getattr(session, way)(kept[0]))
        session.commit()

    async def handler(n: int):
        await asyncio.to_thread(insert)

    await sales(site, blocking_maker, handler)
    assert balances(site)[3] == 7


@on("postgres")
async def test_a_rollback_spares_the_message_that_is_reusing_its_session(site, blocking_maker):
    session = blocking_maker(expire_on_commit=False)
    has_committed = asyncio.Event()
    is_reused = threading.Event()
    is_retried = threading.Event()
    kept = []
    were_loaded = []

    def debit(n):
        account = session.get(Account, n)
        kept.append(account)
        if n == 2:
            is_reused.set()
            is_retried.wait(PATIENCE)
            session.execute(text("select 1"))
            were_loaded.append("balance" in vars(account))
        account.balance -= 1
        session.commit()

    async def handler(n: int, message: Message):
        if n == 2:
            await has_committed.wait()
        if message.attempt == 2:
            is_retried.set()
        await asyncio.wrap_future(thread.submit(copy_context().run, debit, n))
        if not has_committed.is_set():
            has_committed.set()
            await eventually(is_reused.is_set)
            raise LookupError

    with ThreadPoolExecutor(1) as thread:
        await sales(site, blocking_maker, handler, [1, 2], middleware=[], workers=2)
    assert (balances(site), were_loaded) == ({1: 99, 2: 99}, [True])


def is_unlocked(site):
    if site.name == "mysql":
        return site.sql("select is_free_lock(database())")[0][0] == 1
    return site.sql("select pg_try_advisory_lock(7)") == [(True,)]


@pytest.mark.parametrize(
    ("site", "lock", "unlock", "remedy"),
    [
        ("postgres", "pg_advisory_lock(7)", "pg_advisory_unlock(7)", "pg_advisory_xact_lock()"),
        ("postgres", "pg_try_advisory_lock_shared(7)", "pg_advisory_unlock_shared(7)", "xact_lock_shared()"),
        ("mysql", "GET_LOCK(database(), 60)", "release_lock(database())", "for update"),
    ],
    indirect=["site"],
)
@pytest.mark.parametrize("end", ["unlocks", "is refused", "parameter forgets"])
async def test_a_lock_of_the_connection_warns_and_does_not_stay(site, maker, lock, unlock, remedy, end, caplog):
    discarded = []
    event.listen(maker.kw["bind"].sync_engine, "invalidate", lambda *_: discarded.append(True))

    async def handler(n: int, own: AsyncSession):
        async with maker() as session:
            await (own if end == "parameter forgets" else session).execute(text(f"select {lock}"))
            try:
                if end == "is refused":
                    await maker().connection(execution_options={"isolation_level": "SERIALIZABLE"})
            finally:
                if end != "parameter forgets":
                    await session.execute(text(f"select {unlock}"))

    await site.handled(app_of(site, maker, handler, workers=1, **ONCE), [1, 2])
    assert len(discarded) == (0 if end == "unlocks" else 2)
    await eventually(lambda: is_unlocked(site))
    (warning,) = [said for said in caplog.messages if "If the handler unlocks" in said]
    assert warning.startswith(__file__)
    assert f"{lock.lower().partition('(')[0]}()" in warning
    assert remedy in warning


@on("postgres")
async def test_a_lock_of_the_transaction_loses_no_update_and_does_not_warn(site, maker, caplog):
    async def handler(n: int):
        async with maker.begin() as session:
            await session.execute(text("select pg_advisory_xact_lock(7) -- not pg_advisory_lock(7)"))
            (await session.get(Account, 1)).balance -= 1

    await sales(site, maker, handler, range(20), workers=4, **ONCE)
    assert balances(site)[1] == 80
    assert "advisory" not in caplog.text


@on("postgres")
async def test_a_plugin_may_compare_the_connections_of_all_handlers(site, maker):
    connections = []
    both = asyncio.Barrier(2)

    async def handler(n: int):
        async with maker() as session:
            await session.execute(INSERT, {"n": n + 10})
            own = (await session.connection()).sync_connection
            connections.append(own)
            assert isinstance(own.connection, PoolProxiedConnection)
            await both.wait()
            assert [other for other in connections if other.connection is own.connection] == [own]
        await sell(maker, n)

    assert await sales(site, maker, handler, [1, 2], workers=2, **ONCE) == [1, 2]


@on("sqlite")
@pytest.mark.parametrize(("balance", "warnings"), [(100, 1), (0, 0)], ids=["has written", "has found no row"])
async def test_a_task_that_passes_uncommitted_writes_warns(site, maker, balance, warnings, caplog, monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.reservations.PASS_AFTER_SECONDS", 0.01)

    async def read_total(has_begun):
        await has_begun.wait()
        async with maker() as session:
            await session.execute(text("select sum(balance) from account"))

    async def handler(n: int):
        has_begun = asyncio.Event()
        reader = asyncio.create_task(read_total(has_begun))
        async with maker.begin() as session:
            await session.execute(text(f"update account set balance = 70 where balance = {balance}"))
            has_begun.set()
            await reader

    await sales(site, maker, handler)
    assert [said.split(":")[0] for said in caplog.messages if "uncommitted rows" in said] == [__file__] * warnings


@on()
@pytest.mark.parametrize("blocking", [False, True])
@pytest.mark.parametrize("end", [None, "commit", "rollback"])
async def test_a_listener_of_engine_connect_may_send_sql(site, blocking, end):
    def set_up(connection):
        connection.execute(text("select 1"))
        if end is not None:
            getattr(connection, end)()

    async def in_loop(n: int):
        await sell(maker, n)

    def in_thread(n: int):
        with maker.begin() as session:
            session.execute(INSERT, {"n": n})

    async with maker_of(site, blocking) as maker:
        engine = maker.kw["bind"]
        event.listen(getattr(engine, "sync_engine", engine), "engine_connect", set_up)
        assert await sales(site, maker, in_thread if blocking else in_loop) == [1]


@on("postgres", "mysql")
@pytest.mark.parametrize("closes", [False, True])
async def test_a_refusal_names_the_function_that_counts_as_a_write(site, maker, closes, caplog):
    async def handler(n: int):
        session = maker()
        await session.execute(text("select abs(sell(5))"))
        await sell(maker, n)
        if closes:
            await session.close()

    assert "call of sell() counts as a write" in await refusal(site, maker, handler, caplog)
