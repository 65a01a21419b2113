"""A retry deletes again an object that it has kept, in a session that outlives the failed attempt."""

import asyncio

import pytest
from sqlalchemy import ForeignKey, delete, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from .layered import maker_of
from .test_joined_sessions import on, sales

pytestmark = on("sqlite")


class Base(DeclarativeBase): ...


class Cart(Base):
    __tablename__ = "cart"
    id: Mapped[int] = mapped_column(primary_key=True)
    lines: Mapped[list["Line"]] = relationship(back_populates="cart", order_by="Line.id", cascade="all, delete-orphan")


class Line(Base):
    __tablename__ = "line"
    id: Mapped[int] = mapped_column(primary_key=True)
    cart_id: Mapped[int] = mapped_column(ForeignKey("cart.id"))
    amount: Mapped[int]
    cart: Mapped[Cart] = relationship(back_populates="lines")


@pytest.fixture(autouse=True)
def tables(site):
    site.sql("create table cart as select 1 id")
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
    "a removed member": (remove_and_delete, [2]),
    "a member beside a new one": (append_and_delete, [2, 3]),
    "a changed object": (change_and_delete, [2]),
    "a replaced object": (replace, [9, 2]),
}


@pytest.mark.parametrize("blocking", [False, True], ids=["async", "blocking"])
@pytest.mark.parametrize("way", DELETES)
async def test_the_retry_deletes_a_kept_object_again(site, way, blocking):
    def attempt(session):
        session.execute(select(1))
        remove(session, *kept)
        session.commit()

    async def run(function):
        if blocking:
            return await asyncio.to_thread(function, session)
        return await session.run_sync(function)

    async def handler(n: int):
        await run(attempt)

    remove, remaining = DELETES[way]
    async with maker_of(site, blocking=blocking) as maker:
        session = maker(expire_on_commit=False)
        kept = await run(load)
        await sales(site, maker, handler)
    assert [amount for (amount,) in site.sql("select amount from line order by id")] == remaining
