"""A retry repeats a delete, in a session that outlives the failed attempt."""

import asyncio
import gc
import weakref

import pytest
from sqlalchemy import ForeignKey, delete, select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from .layered import maker_of
from .test_joined_sessions import app_of, maker, on, sales  # noqa: F401

# ruff: noqa: F811

pytestmark = on("sqlite")


class Base(DeclarativeBase): ...


class Cart(Base):
    __tablename__ = "cart"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]
    lines: Mapped[list["Line"]] = relationship(back_populates="cart", order_by="Line.id", cascade="all, delete-orphan")


class Line(Base):
    __tablename__ = "line"
    id: Mapped[int] = mapped_column(primary_key=True)
    cart_id: Mapped[int] = mapped_column(ForeignKey("cart.id"))
    amount: Mapped[int]
    cart: Mapped[Cart] = relationship(back_populates="lines")


@pytest.fixture(autouse=True)
def tables(site):
    site.sql("create table cart as select 1 id, 0 total union select 2, 0")
    site.sql("create table line as select 1 id, 1 cart_id, 1 amount union select 2, 1, 2")


def load(session):
    cart = session.get(Cart, 1)
    line = cart.lines[0]
    session.commit()
    return cart, line


def remove_and_delete(session, cart, line):
    cart.lines = [one for one in cart.lines if one.id != line.id]
    session.delete(line)


def append_and_delete(session, cart, line):
    cart.lines.append(Line(id=3, amount=3))
    session.delete(line)


def with_fetched_line(write):
    return lambda session, cart, line: write(session, cart, session.get(Line, line.id))


def change_and_delete(session, cart, line):
    line.amount = 9
    session.flush()
    session.delete(line)


def replace(session, cart, line):
    session.delete(line)
    session.flush()
    session.add(Line(id=1, cart_id=1, amount=9))


DELETES = {  # with the amounts that remain
    "an object": (lambda session, cart, line: session.delete(line), [2]),
    "a cascade": (lambda session, cart, line: session.delete(cart), []),
    "a statement": (lambda session, cart, line: session.execute(delete(Line).where(Line.id == 1)), [2]),
    "a removed member": (with_fetched_line(remove_and_delete), [2]),
    "a member beside a new one": (with_fetched_line(append_and_delete), [2, 3]),
    "a changed object": (change_and_delete, [2]),
    "a replaced object": (replace, [9, 2]),
}


async def run(session, function):
    if isinstance(session, Session):
        return await asyncio.to_thread(function, session)
    return await session.run_sync(function)


async def retry(site, maker, session, write):
    """Both attempts get the same cart, and its first line."""

    def attempt(session):
        session.execute(select(1))
        write(session, *kept)
        session.commit()

    async def handler(n: int):
        await run(session, attempt)

    kept = await run(session, load)
    await sales(site, maker, handler)
    session = None  # the app may outlive this function


def amounts(site):
    return [amount for (amount,) in site.sql("select amount from line order by id")]


@pytest.mark.parametrize("blocking", [False, True], ids=["async", "blocking"])
@pytest.mark.parametrize("way", DELETES)
async def test_the_retry_deletes_again(site, way, blocking):
    remove, remaining = DELETES[way]
    async with maker_of(site, blocking=blocking) as maker:
        await retry(site, maker, maker(expire_on_commit=False), remove)
    assert amounts(site) == remaining


@pytest.mark.parametrize("write", [remove_and_delete, append_and_delete])
async def test_a_kept_object_is_refused_beside_the_one_that_its_collection_has_loaded(site, maker, caplog, write):
    """Neither can stand for the other: their members, versions and unmapped attributes may differ."""

    async def handler(n: int):
        await session.execute(select(1))
        await session.run_sync(write, *kept)
        await session.commit()

    async with maker(expire_on_commit=False) as session:
        kept = await session.run_sync(load)
        await site.handled(app_of(site, maker, handler), [1])
    assert (amounts(site), site.waiting("orders.dead")) == ([1, 2], [1])
    assert "another instance with key" in caplog.text


def load_after_write(session, cart, line):
    session.execute(text("update cart set total = 5 where id = 2"))
    cart.neighbour = session.get(Cart, 2)  # so that it outlives the attempt


async def test_a_corrected_session_is_freed_when_it_is_dropped(site, maker):
    session = maker(expire_on_commit=False)
    await retry(site, maker, session, load_after_write)
    dropped = weakref.ref(session.sync_session)
    gc.collect()  # the failed attempt's traceback
    del session
    assert dropped() is None
