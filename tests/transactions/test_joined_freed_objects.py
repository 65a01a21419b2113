"""Objects that only a cycle keeps alive may be freed while a session is corrected after a failed attempt."""

import gc

import pytest
from sqlalchemy import ForeignKey, select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship, selectinload

from streamfw.orm.joining.stale import SessionUse

from .test_joined_sessions import maker, on, sales  # noqa: F401

# ruff: noqa: F811

pytestmark = on("sqlite")


class Base(DeclarativeBase): ...


class Basket(Base):
    __tablename__ = "basket"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]
    item: Mapped["Item | None"] = relationship(back_populates="basket")


class Item(Base):
    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True)
    basket_id: Mapped[int] = mapped_column(ForeignKey("basket.id"))
    basket: Mapped[Basket] = relationship(back_populates="item")


@pytest.fixture(autouse=True)
def tables(site):
    site.sql("create table basket as select 1 id, 0 total union select 2, 0")
    site.sql("create table item as select 1 id, 1 basket_id")
    gc.disable()
    yield
    gc.enable()


async def test_an_undo_frees_the_object_that_it_expires(site, maker):
    async def change_and_drop():
        await session.execute(text("update basket set total = 5 where id = 1"))
        basket = cached.pop()
        basket.total = 5
        basket.item = Item(id=2)
        await session.commit()

    async def handler(n: int):
        if cached:
            gc.collect()  # The cached basket is old now, so the next collection spares its cycle.
            await change_and_drop()
        other = await session.scalar(select(Basket).where(Basket.id == 1))
        seen.append((other, other.total))
        await session.commit()
        gc.collect(0)

    seen = []
    async with maker(expire_on_commit=False) as session:
        cached = [await session.get(Basket, 2, options=[selectinload(Basket.item)])]
        await session.commit()
        await sales(site, maker, handler)
    assert [total for _, total in seen] == [5, 0]


async def test_the_collector_runs_during_the_correction(site, maker, monkeypatch):
    def collect_first(use, state):
        gc.collect(0)
        return untouched(use, state)

    async def handler(n: int):
        await session.execute(text("update basket set total = total + 1"))
        for basket in await session.scalars(select(Basket)):
            basket.cycle = basket
        await session.commit()

    untouched = SessionUse.untouched_attributes
    monkeypatch.setattr(SessionUse, "untouched_attributes", collect_first)
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    assert site.sql("select total from basket") == [(1,), (1,)]
