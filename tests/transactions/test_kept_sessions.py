"""Joined sessions that are never closed, and whose attempt fails before they have sent a statement."""

import asyncio
import gc
import logging
import threading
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

from streamfw import Ack, App, Drop, Message
from streamfw.brokerkit.store.callers import maybe_await
from streamfw.unit_of_work import after_commit
from tests.helpers import PATIENCE, eventually

from .test_joined_sessions import maker, on, sales  # noqa: F401

# ruff: noqa: F811

NOT_CLOSED = "still has objects from a failed attempt"
OPTIONS = {"attempts": 3, "middleware": [], "workers": 1}


class Base(DeclarativeBase): ...


class Wallet(Base):
    __tablename__ = "wallet"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]
    charges: Mapped[list["Charge"]] = relationship(back_populates="wallet")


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
def tables(site, blocking_maker, monkeypatch):
    monkeypatch.setattr("streamfw.orm.escapes._warned", set())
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


@on()
@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("place", ["async", "def", "def in middleware", "to_thread"])
@pytest.mark.cases("repetition", site=["postgres", "mysql"], closes=[True])
async def test_a_retry_stores_its_row_once(site, maker, blocking_maker, place, closes, caplog):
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
    assert caplog.text.count(NOT_CLOSED) == (0 if closes else 1)


@on("sqlite")
async def test_a_commit_after_the_last_message_does_not_miss_a_row_in_silence(site, blocking_maker, caplog):
    async def handler(n: int):
        if n == 1:
            buffer.add(Charge(amount=n))
            raise Drop

    with blocking_maker() as buffer:
        await sales(site, blocking_maker, handler, range(2), **OPTIONS)
        assert NOT_CLOSED not in caplog.text
        buffer.commit()
    assert charges(site) == []
    assert caplog.text.count(NOT_CLOSED) == 1


@on("sqlite")
async def test_a_call_that_middleware_repeats_stores_its_row_once(site, maker, caplog):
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
    assert NOT_CLOSED not in caplog.text


@on("sqlite")
@pytest.mark.parametrize("change", ["column", "append", "backref", "delete"])
async def test_the_changes_of_a_kept_object_are_taken_back(site, maker, change):
    async def handler(n: int, message: Message):
        seen.append((wallet.balance, len(wallet.charges), len(session.deleted)))
        if change == "column":
            wallet.balance -= 1
        elif change == "append":
            wallet.charges.append(Charge(amount=n))
        elif change == "backref":
            session.add(Charge(amount=n, wallet=wallet))
        elif message.attempt < 3:
            await session.delete(wallet)
        call_bank(message)
        await session.commit()

    seen = []
    async with maker(expire_on_commit=False) as session:
        wallet = await session.get(Wallet, 1, options=[selectinload(Wallet.charges)])
        await session.commit()
        await sales(site, maker, handler, **OPTIONS)
    assert seen == [(100, 0, 0)] * 3
    assert site.sql("select balance from wallet where id = 1") == [(99 if change == "column" else 100,)]
    assert charges(site) == ([1] if change in ("append", "backref") else [])


@on("sqlite")
async def test_the_change_of_an_expired_object_is_taken_back(site, blocking_maker):
    def handler(n: int):
        if n == 1 and not failed:
            failed.append(n)
            wallet.balance = 0
            raise ConnectionError("the bank is down")
        session.commit()

    failed = []
    with blocking_maker() as session:
        wallet = session.get(Wallet, 1)
        session.commit()
        await sales(site, blocking_maker, handler, **OPTIONS)
        assert wallet.balance == 100


@on("sqlite")
async def test_the_pending_changes_of_earlier_messages_stay(site, maker):
    async def handler(n: int, message: Message):
        session.add(Charge(amount=n))
        first.balance -= 1
        if n == 1:
            await session.delete(second)
        else:
            call_bank(message)
        handled.append(n)
        if len(handled) == 3:
            await session.commit()

    handled = []
    async with maker(expire_on_commit=False) as session:
        first, second = await session.scalars(select(Wallet).order_by(Wallet.id).options(selectinload(Wallet.charges)))
        await session.commit()
        await sales(site, maker, handler, [1, 2, 3], **OPTIONS)
    assert charges(site) == [1, 2, 3]
    assert site.sql("select id, balance from wallet") == [(1, 97)]


@on("sqlite")
async def test_earlier_changes_that_a_failed_attempt_has_committed_are_not_lost_in_silence(site, maker, caplog):
    async def handler(n: int, message: Message):
        session.add(Charge(amount=n))
        if n == 2:
            await session.commit()
            call_bank(message)

    async with maker() as session:
        await sales(site, maker, handler, [1, 2], **OPTIONS)
    assert caplog.text.count(NOT_CLOSED) == 1


@on("sqlite")
@pytest.mark.parametrize("binds", ["other", "both"])
async def test_the_objects_of_another_engine_stay(site, blocking_maker, binds, caplog):
    def handler(n: int, message: Message):
        session.add(Charge(amount=message.attempt))
        call_bank(message)

    other = create_engine("sqlite://")
    session = Session(other) if binds == "other" else blocking_maker(binds={Charge: other})
    await sales(site, blocking_maker, handler, **OPTIONS)
    assert [charge.amount for charge in session.new] == [1, 2, 3]
    assert NOT_CLOSED not in caplog.text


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


@on("sqlite")
@pytest.mark.parametrize("end", ["nothing", "close", "close first", "with"])
async def test_objects_that_a_failed_attempt_has_loaded_get_one_warning(site, maker, end, caplog):
    async def pay(session, n):
        wallets.append(await session.get(Wallet, n))
        wallets[-1].balance = 0
        await session.commit()

    async def handler(n: int):
        if end == "with":
            async with maker() as own:
                return await pay(own, n)
        if end == "close first":
            await session.close()
        await pay(session, n)
        if end == "close":
            await session.close()

    wallets = []
    async with maker() as session:
        await sales(site, maker, handler, [1, 2], workers=1)
    assert caplog.text.count(NOT_CLOSED) == (1 if end == "nothing" else 0)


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
        await sales(site, blocking_maker, handler, [1, 2], workers=1)
    assert charges(site) == [1, 2]


@on("sqlite")
@pytest.mark.usefixtures("without_collector")
async def test_the_objects_of_a_session_that_a_failed_attempt_has_dropped_can_join_another(site, maker):
    async def handler(n: int, message: Message):
        session = maker(expire_on_commit=False)
        if cached:
            session.add(cached[0])
        else:
            cached.append(await session.get(Wallet, 1))
        await session.commit()
        call_bank(message)

    cached = []
    logging.disable()  # a captured record would keep the handler's frame
    try:
        await sales(site, maker, handler, **OPTIONS)
    finally:
        logging.disable(logging.NOTSET)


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
async def test_a_step_after_the_rollback_can_commit_what_the_attempt_has_added(site, maker, caplog):
    async def handler(n: int, message: Message):
        async def save():
            async with audit:
                await audit.commit()

        audit = maker()
        await after_commit(save, otherwise=save)
        audit.add(Charge(amount=message.attempt))
        call_bank(message)

    await sales(site, maker, handler, **OPTIONS)
    assert charges(site) == [1, 2, 3]
    assert NOT_CLOSED not in caplog.text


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


@on("postgres")
async def test_the_next_message_of_a_thread_does_not_commit_the_change_of_a_failed_call(site, blocking_maker):
    @event.listens_for(blocking_maker.kw["bind"], "rollback")
    def delay_rollback(_):
        if failed and not rolls_back.is_set():
            rolls_back.set()
            has_committed.wait(PATIENCE)

    def handler(n: int):
        if n == 1:
            wallet.balance -= 10
            if not failed:
                failed.append(n)
                raise ConnectionError("the bank is down")
        else:
            assert rolls_back.wait(PATIENCE)
        session.commit()
        has_committed.set()

    failed = []
    rolls_back = threading.Event()
    has_committed = threading.Event()
    with blocking_maker(expire_on_commit=False) as session:
        wallet = session.get(Wallet, 1)
        session.commit()
        await sales(site, blocking_maker, handler, [1, 2], attempts=3, workers=2, middleware=[])
    assert site.sql("select balance from wallet where id = 1") == [(90,)]


@on("sqlite")
async def test_a_list_that_the_program_holds_still_belongs_to_its_object(site, maker):
    async def handler(n: int, message: Message):
        held.append(Charge(amount=n))
        call_bank(message)
        await session.commit()

    async with maker(expire_on_commit=False) as session:
        wallet = await session.get(Wallet, 1, options=[selectinload(Wallet.charges)])
        held = wallet.charges
        await session.commit()
        await sales(site, maker, handler, [1, 2], **OPTIONS)
        assert wallet.charges is held
        assert sorted(charge.amount for charge in held) == [1, 2]
    assert site.sql("select amount from charge where wallet_id = 1 order by 1") == [(1,), (2,)]
