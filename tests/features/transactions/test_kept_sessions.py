"""Joined sessions that are never closed, and the objects that a program keeps in them."""

import asyncio
import gc
from contextlib import suppress

import pytest
from sqlalchemy import ForeignKey, create_engine, event, select
from sqlalchemy.ext.asyncio import async_scoped_session
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    mapped_column,
    relationship,
    scoped_session,
    selectinload,
    sessionmaker,
)

from streamfw import Ack, App, Message, SharedCommit
from streamfw.errors import BrokerRefused
from streamfw.unit_of_work import after_commit
from streamfw.unit_of_work.callers import maybe_await
from tests.helpers import eventually

from .test_joined_sessions import app_of, maker, on, sales  # noqa: F401

# ruff: noqa: F811

KEPT = "was left in an open session"
NOT_COMMITTED = "changes that were not committed when its message ended"
OPTIONS = {"attempts": 3, "middleware": [], "workers": 1}


class Base(DeclarativeBase): ...


class Wallet(Base):
    __tablename__ = "wallet"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]
    charges: Mapped[list[Charge]] = relationship(back_populates="wallet")


class Charge(Base):
    __tablename__ = "charge"
    id: Mapped[int] = mapped_column(primary_key=True)
    amount: Mapped[int]
    wallet_id: Mapped[int | None] = mapped_column(ForeignKey("wallet.id"))
    wallet: Mapped[Wallet | None] = relationship(back_populates="charges")


@pytest.fixture
def blocking_maker(site):
    engine = create_engine(site.engine_url(blocking=True))
    yield sessionmaker(engine)
    engine.dispose()


@pytest.fixture(autouse=True)
def tables(site, blocking_maker):
    Base.metadata.create_all(blocking_maker.kw["bind"])
    site.sql("insert into wallet values (1, 100), (2, 100)")


def charges(site):
    return sorted(row[0] for row in site.sql("select amount from charge"))


def call_bank(message):
    if message.attempt < 3:
        raise ConnectionError("the bank is down")


async def passes(message, call_next):
    return await call_next(message)


async def repeats(message, call_next):
    with suppress(ConnectionError):
        return await call_next(message)
    return await call_next(message)


@pytest.mark.sampled
@on()
@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("place", ["async", "def", "def in middleware", "to_thread"])
@pytest.mark.cases("repetition", site=["postgres", "mysql"], closes=[True])
async def test_a_retry_stores_its_row_once(site, maker, blocking_maker, place, closes):
    async_session = async_scoped_session(maker, lambda: None)
    session = scoped_session(blocking_maker, lambda: None)

    async def in_loop(n: int, message: Message):
        try:
            async_session.add(Charge(amount=n))
            call_bank(message)
            await async_session.commit()
        finally:
            if closes:
                await async_session.close()

    def blocking(n: int, message: Message):
        try:
            session.add(Charge(amount=n))
            call_bank(message)
            session.commit()
        finally:
            if closes:
                session.remove()

    async def in_thread(n: int, message: Message):
        await asyncio.to_thread(blocking, n, message)

    handler = {"async": in_loop, "to_thread": in_thread}.get(place, blocking)
    options = OPTIONS | {"middleware": [passes] if "middleware" in place else []}
    await sales(site, maker if place == "async" else blocking_maker, handler, range(5), **options)
    assert charges(site) == list(range(5))


@on("sqlite")
async def test_a_call_that_middleware_repeats_stores_its_row_once(site, maker):
    async def closes(message, call_next):
        async with session:
            return await call_next(message)

    async def handler(n: int):
        session.add(Charge(amount=n))
        calls.append(n)
        if len(calls) < 3:
            raise ConnectionError("the bank is down")
        await session.commit()

    calls = []
    session = maker()
    await sales(site, maker, handler, **OPTIONS | {"middleware": [closes, repeats]})
    assert charges(site) == [1]


@on("sqlite")
async def test_the_session_of_another_engine_stays_open(site, blocking_maker):
    def handler(n: int, message: Message):
        session.add(Charge(amount=message.attempt))
        call_bank(message)

    other = create_engine("sqlite://")
    session = Session(other)
    await sales(site, blocking_maker, handler, **OPTIONS)
    assert [charge.amount for charge in session.new] == [1, 2, 3]


@on("sqlite")
async def test_middleware_cannot_commit_what_a_failed_handler_has_added(site, blocking_maker):
    async def records_failures(message, call_next):
        with suppress(ConnectionError):
            await call_next(message)
        await asyncio.to_thread(session.commit)
        return Ack()

    def handler(n: int):
        session.add(Charge(amount=0))
        raise ConnectionError("the bank is down")

    with blocking_maker() as session:
        await sales(site, blocking_maker, handler, middleware=[records_failures])
    assert charges(site) == []


@pytest.fixture
def without_collector():
    gc.disable()
    yield
    gc.enable()


@on("sqlite")
@pytest.mark.usefixtures("without_collector")
async def test_a_delayed_listener_keeps_no_object_of_a_failed_attempt(site, blocking_maker):
    """Like sqlalchemy-history, it inserts through a second session. SQLite then gives the retry the same id."""

    def handler(n: int):
        charge = Charge(amount=n)
        with Session(session.connection(), join_transaction_mode="rollback_only") as inner:
            inner.add(charge)
            inner.flush()
            inner.expunge(charge)
        session.add(charge)
        session.commit()

    with blocking_maker() as session:
        event.listen(session, "after_commit", lambda _: None)
        await sales(site, blocking_maker, handler, [1, 2], workers=1, delay_listeners=True)
    assert charges(site) == [1, 2]


@on("sqlite")
@pytest.mark.usefixtures("without_collector")
async def test_the_objects_of_a_dropped_session_can_join_another_in_the_same_message(site, maker):
    async def load():
        session = maker(expire_on_commit=False)
        wallet = await session.get(Wallet, 1)
        await session.commit()
        return wallet

    async def handler(n: int):
        wallet = await load()
        async with maker.begin() as session:
            session.add(wallet)
            wallet.balance -= 1

    await sales(site, maker, handler)
    assert site.sql("select balance from wallet where id = 1") == [(99,)]


@pytest.mark.sampled
@on()
@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("blocking", [False, True])
async def test_the_objects_of_a_dropped_session_that_has_published_can_join_another(
    site, maker, blocking_maker, blocking
):
    async def charge_and_publish():
        session = (blocking_maker if blocking else maker)()
        charge = Charge(amount=1)
        session.add(charge)
        await app.publish("orders", 1, using=session)
        await maybe_await(session.commit())
        return charge

    async with App(broker=site.with_options()).running() as app:
        charge = await charge_and_publish()
        with blocking_maker() as session:
            session.add(charge)
            assert charge.amount == 1


@on("sqlite")
async def test_a_step_after_the_rollback_can_commit_what_the_attempt_has_added(site, maker):
    async def handler(n: int, message: Message):
        async def save():
            async with audit:
                await audit.commit()

        audit = maker()
        await after_commit(save, otherwise=save)
        audit.add(Charge(amount=message.attempt))
        call_bank(message)
        await audit.commit()

    await sales(site, maker, handler, **OPTIONS)
    assert charges(site) == [1, 2, 3]


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize("first_use", ["add", "query", "commit"])
async def test_the_next_message_of_a_thread_does_not_commit_the_row_of_a_failed_call(site, blocking_maker, first_use):
    async def reports_errors(message, call_next):
        if message.body == b"2":
            await has_failed.wait()
        try:
            return await call_next(message)
        except ConnectionError:
            has_failed.set()
            await eventually(lambda: 2 in handled)
            raise

    def handler(n: int):
        if n == 1 and not handled:
            session.add(Charge(amount=0))
            raise ConnectionError("the bank is down")
        if first_use == "add":
            session.add(Charge(amount=n))
        elif first_use == "query":
            session.scalars(select(Wallet)).all()
        session.commit()
        handled.append(n)

    has_failed = asyncio.Event()
    handled = []
    with blocking_maker() as session:
        await sales(site, blocking_maker, handler, [1, 2], attempts=3, workers=2, middleware=[reports_errors])
    assert charges(site) == ([1, 2] if first_use == "add" else [])


async def dead_letters(site, maker, handler, numbers, **options):
    await site.handled(app_of(site, maker, handler, **OPTIONS | {"attempts": 1} | options), numbers)
    return site.waiting("orders.dead")


USES = {
    "read": lambda session, wallet, held: wallet.balance,
    "read the key": lambda session, wallet, held: wallet.id,
    "read a collection": lambda session, wallet, held: wallet.charges,
    "write": lambda session, wallet, held: setattr(wallet, "balance", 0),
    "add": lambda session, wallet, held: session.add(wallet),
    "merge": lambda session, wallet, held: session.merge(wallet),
    "delete": lambda session, wallet, held: session.delete(wallet),
    "refer": lambda session, wallet, held: session.add(Charge(amount=0, wallet=wallet)),
    "append to its list": lambda session, wallet, held: held.append(Charge(amount=0)),
}


@pytest.mark.sampled
@on("sqlite")
@pytest.mark.filterwarnings("ignore:This collection has been invalidated")
@pytest.mark.parametrize("use", USES)
async def test_an_object_that_was_left_in_a_session_refuses_every_use(site, blocking_maker, use, caplog):
    def handler(n: int):
        if n == 1:
            wallet = session.get(Wallet, 1, options=[selectinload(Wallet.charges)])
            kept.extend([wallet, wallet.charges])
        else:
            with suppress(BrokerRefused):
                USES[use](session, *kept)
        session.add(Charge(amount=n))
        session.commit()

    kept = []
    with blocking_maker(expire_on_commit=False) as session:
        assert await dead_letters(site, blocking_maker, handler, [1, 2]) == [2]
    assert (charges(site), site.sql("select balance from wallet")) == ([1], [(100,), (100,)])
    assert f"this Wallet {KEPT}" in caplog.text


@on("sqlite")
async def test_the_object_of_a_closed_session_can_be_cached(site, maker):
    async def handler(n: int):
        async with maker(expire_on_commit=False) as session:
            if not cached:
                cached.append(await session.get(Wallet, 1))
            session.add(Charge(amount=cached[0].balance + n))
            await session.commit()

    cached = []
    await sales(site, maker, handler, [1, 2], workers=1)
    assert charges(site) == [101, 102]


@pytest.mark.sampled
@on("sqlite")
@pytest.mark.parametrize("is_dropped", [False, True])
@pytest.mark.parametrize("change", ["add", "set", "delete", "set the same value"])
async def test_changes_that_are_never_committed_fail_the_attempt(site, blocking_maker, change, is_dropped, caplog):
    def work():
        session = blocking_maker() if is_dropped else lasting
        if change == "add":
            session.add(Charge(amount=1))
        elif change == "delete":
            session.delete(session.get(Wallet, 1))
        else:
            session.get(Wallet, 1).balance = 0 if change == "set" else 100

    def handler(n: int):
        work()
        if is_dropped:
            gc.collect(1)

    is_change = change != "set the same value"
    with blocking_maker() as lasting:
        assert await dead_letters(site, blocking_maker, handler, [1]) == ([1] if is_change else [])
        assert (list(lasting), lasting.in_transaction()) == ([], False)
    assert (NOT_COMMITTED in caplog.text) == is_change


@pytest.mark.sampled
@on("sqlite")
@pytest.mark.parametrize(
    ("middleware_does", "said"),
    [("add", "Flush that session before call_next"), ("flush", None), ("keep", KEPT), ("load again", None)],
)
async def test_middleware_that_shares_its_session_and_calls_again(site, maker, middleware_does, said, caplog):
    async def audits(message, call_next):
        failures[:] = [ConnectionError]
        async with session:
            wallet = await session.get(Wallet, 1)
            session.add(Charge(amount=0))
            if middleware_does != "add":
                await session.flush()
            result = await repeats(message, call_next)
            if middleware_does == "load again":
                wallet = await session.get(Wallet, 1)
            if middleware_does in ("keep", "load again"):
                wallet.balance = 0
            await session.commit()
            return result

    async def handler(n: int):
        session.add(Charge(amount=n))
        await session.flush()
        if failures:
            raise failures.pop()

    failures = []
    session = maker()
    dead = await dead_letters(site, maker, handler, [1], middleware=[audits])
    assert (dead, charges(site)) == (([], [0, 1]) if said is None else ([1], []))
    assert said is None or said in caplog.text


@on("sqlite")
async def test_a_thread_without_the_context_can_use_a_session_that_has_joined(site, blocking_maker):
    async def handler(n: int):
        session = blocking_maker()
        await asyncio.to_thread(session.get, Wallet, 1)
        session.add(Charge(amount=n))
        await asyncio.get_running_loop().run_in_executor(None, session.commit)

    await sales(site, blocking_maker, handler)
    assert charges(site) == [1]


@on("sqlite")
@pytest.mark.parametrize("second", [2, 3], ids=["loads its own", "reads the kept one"])
async def test_in_a_shared_commit_only_its_own_step_reads_a_left_object(site, maker, second, caplog):
    async def handler(n: int):
        if n == 3:
            session.add(Charge(amount=kept[0].balance))
        else:
            wallet = await session.get(Wallet, n, options=[selectinload(Wallet.charges)])
            kept.append(wallet)
            await after_commit(lambda: told.append((wallet.id, wallet.balance, list(wallet.charges))))
        await session.commit()

    kept = []
    told = []
    async with maker(expire_on_commit=False) as session:
        dead = await dead_letters(site, maker, handler, [1, second], commit=SharedCommit(2, 600))
    assert (dead, told) == (([], [(1, 100, []), (2, 100, [])]) if second == 2 else ([3], [(1, 100, [])]))
    assert (KEPT in caplog.text) == (second == 3)
