"""A retry that repeats a write reads its result, although the failed attempt has left its objects in the session."""

import asyncio
import gc
import pickle
import weakref

import pytest
from sqlalchemy import ForeignKey, Integer, column, event, insert, inspect, select, table, text, update
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    contains_eager,
    joinedload,
    mapped_column,
    relationship,
    selectinload,
)

from streamfw import Message, Retry
from streamfw.orm.joining.stand_ins import MAX_KEPT_CORRECTIONS

from .layered import maker_of
from .test_joined_filters import sending
from .test_joined_sessions import maker, on, sales  # noqa: F401

# ruff: noqa: F811

pytestmark = on("sqlite")


class Base(DeclarativeBase): ...


class Cart(Base):
    __tablename__ = "cart"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]
    lines: Mapped[list["Line"]] = relationship(back_populates="cart", order_by="Line.id")


class Line(Base):
    __tablename__ = "line"
    id: Mapped[int] = mapped_column(primary_key=True)
    cart_id: Mapped[int] = mapped_column(ForeignKey("cart.id"))
    amount: Mapped[int]
    cart: Mapped[Cart] = relationship(back_populates="lines")


class CartView(Base):
    __table__ = table("cart", column("id", Integer), column("total", Integer)).alias()
    __mapper_args__ = {"primary_key": [__table__.c.id]}


@pytest.fixture(autouse=True)
def tables(site):
    site.sql("create table cart as select 1 id, 0 total")
    site.sql("create table line as select 1 id, 1 cart_id, 1 amount union select 2, 1, 2")


def asking(query):
    return lambda session: session.scalars(query).unique().one()


def contents(cart):
    return cart.total, [line.amount for line in cart.lines]


RAISE_TOTAL = sending("update cart set total = total + 5")
WRITES = {
    "a column": (RAISE_TOTAL, (5, [1, 2])),
    "a member's column": (sending("update line set amount = amount + 5"), (0, [6, 7])),
    "an insert": (lambda session: session.execute(insert(Line).values(id=3, cart_id=1, amount=3)), (0, [1, 2, 3])),
    "an added object": (lambda session: session.add(Line(id=3, cart_id=1, amount=3)), (0, [1, 2, 3])),
    "a delete": (sending("delete from line where id = 1"), (0, [2])),
}
READS = {
    "selectinload": asking(select(Cart).options(selectinload(Cart.lines))),
    "joinedload": asking(select(Cart).options(joinedload(Cart.lines))),
    "contains_eager": asking(select(Cart).join(Cart.lines).order_by(Line.id).options(contains_eager(Cart.lines))),
    "get": lambda session: session.get(Cart, 1, options=[selectinload(Cart.lines)]),
}


async def in_both_attempts(site, blocking, work, then=lambda found: found):
    """Return what `then` makes of each attempt's result. In async code, `then` cannot load anything."""
    kept = []
    seen = []

    def attempt(session):
        kept.append(work(session))
        session.commit()

    async def handler(n: int):
        if blocking:
            await asyncio.to_thread(attempt, session)
        else:
            await session.run_sync(attempt)
        seen.append(then(kept[-1]))

    async with maker_of(site, blocking=blocking) as maker:
        session = maker(expire_on_commit=False)
        await sales(site, maker, handler)
    return seen


@pytest.mark.parametrize("blocking", [False, True], ids=["async", "blocking"])
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("write", WRITES)
async def test_a_query_shows_the_repeated_write(site, write, read, blocking):
    def work(session):
        session.execute(select(1))
        change(session)
        return READS[read](session)

    change, expected = WRITES[write]
    assert await in_both_attempts(site, blocking, work, contents) == [expected] * 2


@pytest.mark.parametrize("blocking", [False, True], ids=["async", "blocking"])
@pytest.mark.parametrize("write", WRITES)
async def test_a_lazy_load_shows_the_repeated_write(site, write, blocking):
    def work(session):
        cart = session.get(Cart, 1)
        change(session)
        return cart, [line.amount for line in cart.lines]

    change, (_, amounts) = WRITES[write]
    assert await in_both_attempts(site, blocking, work, lambda found: found[1]) == [amounts] * 2


@pytest.mark.parametrize("blocking", [False, True], ids=["async", "blocking"])
@pytest.mark.parametrize("way", ["query", "attribute"])
async def test_a_class_on_a_table_without_a_key_shows_the_repeated_write(site, way, blocking):
    def work(session):
        RAISE_TOTAL(session)
        if way == "query" or not views:
            views.append(session.scalar(select(CartView)))
        return views[-1].total

    views = []
    assert await in_both_attempts(site, blocking, work) == [5, 5]


async def test_a_change_of_the_object_builds_on_the_repeated_write(site):
    def work(session):
        RAISE_TOTAL(session)
        cart = session.get(Cart, 1)
        cart.total += 1
        return cart

    await in_both_attempts(site, False, work)
    assert site.sql("select total from cart") == [(6,)]


async def test_an_object_that_is_read_before_the_write_does_not_show_it(site):
    def work(session):
        cart = READS["get"](session)
        RAISE_TOTAL(session)
        return READS["get"](session) and cart

    assert await in_both_attempts(site, False, work, contents) == [(0, [1, 2])] * 2


async def test_the_condition_of_a_bulk_update_does_not_hide_the_write(site):
    def work(session):
        RAISE_TOTAL(session)
        session.execute(update(Cart).where(Cart.total > 100).values(total=0))
        return READS["selectinload"](session)

    assert await in_both_attempts(site, False, work, contents) == [(5, [1, 2])] * 2


async def test_a_bulk_update_before_the_query_does_not_hide_the_write_from_a_third_attempt(site, maker):
    async def handler(n: int, message: Message):
        await session.execute(update(Cart).values(total=Cart.total + 1))
        await session.run_sync(RAISE_TOTAL)
        kept.append(await session.scalar(select(Cart)))
        totals.append(kept[-1].total)
        await session.commit()
        if message.attempt == 2:
            raise Retry(after=0)

    kept = []
    totals = []
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler, attempts=3)
    assert totals == [6, 6, 6]


async def test_a_backref_does_not_hide_the_write(site):
    def work(session):
        WRITES["an insert"][0](session)
        session.add(Line(id=4, amount=4, cart=session.get(Cart, 1)))
        return READS["selectinload"](session)

    assert await in_both_attempts(site, False, work, contents) == [(0, [1, 2, 3, 4])] * 2


async def test_a_second_get_does_not_flush(site):
    def work(session):
        WRITES["an insert"][0](session)
        cart = session.get(Cart, 1)
        line = Line(id=4, cart_id=1, amount=4)
        session.add(line)
        session.get(Cart, 1)
        return line in session.new, len(cart.lines), cart

    assert await in_both_attempts(site, False, work, lambda found: found[:2]) == [(True, 4)] * 2


async def test_a_merge_knows_the_value_that_it_replaces(site):
    def work(session):
        cart = session.merge(Cart(id=1, total=7))
        return cart, inspect(cart).attrs.total.history.deleted

    assert await in_both_attempts(site, False, work, lambda found: found[1]) == [[0]] * 2


@pytest.mark.parametrize("is_loaded_before", [True, False])
async def test_a_bulk_update_reaches_a_kept_object(site, maker, is_loaded_before):
    async def handler(n: int, message: Message):
        if not kept:
            kept.append(await session.get(Cart, 1))
        await session.execute(update(Cart).values(total=7))
        totals.append(kept[0].total)
        await session.commit()
        if message.attempt == 2:
            raise Retry(after=0)

    totals = []
    async with maker(expire_on_commit=False) as session:
        kept = [await session.get(Cart, 1)] if is_loaded_before else []
        await session.commit()
        await sales(site, maker, handler, attempts=3)
    assert totals == [7, 7, 7]


async def test_a_collection_from_before_the_message_stays_loaded(site, maker):
    async def handler(n: int, message: Message):
        await session.execute(select(1))
        is_loaded.append("lines" in vars(cart))
        cart.lines.append(Line(id=3, amount=3))
        await session.commit()
        if message.attempt == 2:
            raise Retry(after=0)

    is_loaded = []
    async with maker(expire_on_commit=False) as session:
        cart = await session.run_sync(READS["get"])
        await session.commit()
        await sales(site, maker, handler, attempts=3)
    assert is_loaded == [True] * 3


async def test_a_further_failure_comes_before_the_query(site, maker):
    async def handler(n: int, message: Message):
        await session.run_sync(RAISE_TOTAL)
        await session.commit()
        if message.attempt == 2:
            raise Retry(after=0)
        kept.append(await session.run_sync(READS["get"]))
        totals.append(kept[-1].total)
        await session.commit()

    kept = []
    totals = []
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler, attempts=3)
    assert totals == [5, 5]


@pytest.mark.parametrize("commits_first", [False, True])
async def test_a_repeated_write_is_undone_again(site, maker, commits_first):
    async def handler(n: int, message: Message):
        if commits_first:  # before any query, so the session has not been corrected yet
            session.add(Cart(id=2, total=0))
            await session.commit()
        if message.attempt < 3:
            await session.run_sync(RAISE_TOTAL)
            await session.run_sync(WRITES["an insert"][0])
        kept.append(await session.run_sync(READS["get"]))
        seen.append(contents(kept[-1]))
        await session.commit()
        if message.attempt == 2:
            raise Retry(after=0)

    kept = []
    seen = []
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler, attempts=3)
    assert seen == [(5, [1, 2, 3]), (5, [1, 2, 3]), (0, [1, 2])]


@pytest.mark.parametrize("way", ["attached", "detached", "pickled"])
@pytest.mark.parametrize("write", WRITES)
async def test_a_kept_object_shows_the_stored_values_without_a_query(site, maker, write, way):
    async def handler(n: int):
        await session.execute(select(1))
        if not kept:
            await session.run_sync(WRITES[write][0])
            kept.append(await session.run_sync(READS["get"]))
        await session.commit()

    kept = []
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
        if way == "detached":
            session.expunge_all()
        cart = pickle.loads(pickle.dumps(kept[0])) if way == "pickled" else kept[0]
        assert contents(cart) == (0, [1, 2])


async def test_an_object_is_an_ordinary_one_after_the_query(site, maker):
    async def handler(n: int):
        await session.run_sync(WRITES["an insert"][0])
        kept[:] = [await session.run_sync(READS["get"])]
        assert all(line.cart is kept[0] for line in kept[0].lines)
        await session.commit()

    kept = []
    sent = []
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
        event.listen(session.sync_session, "do_orm_execute", sent.append)
        assert (await session.get(Cart, 1), sent) == (kept[0], [])
        cart = weakref.ref(kept.pop())
        gc.collect()
        assert cart() is None


async def test_objects_that_no_retry_loads_again_are_freed(site, maker):
    async def handler(n: int, message: Message):
        await session.execute(select(1))
        if message.attempt == 1:
            await session.execute(text("update line set amount = 1"))
            cart = await session.get(Cart, n, options=[selectinload(Cart.lines).joinedload(Line.cart)])
            kept.setdefault("cart", cart)
        await session.commit()

    kept = {}
    numbers = range(10, 10 + 3 * MAX_KEPT_CORRECTIONS)
    for number in numbers:
        site.sql(f"insert into cart values ({number}, 0)")
        site.sql(f"insert into line values ({number}, {number}, 0)")
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler, numbers, workers=1)
        gc.collect()
        assert len([one for one in session if isinstance(one, Cart)]) <= MAX_KEPT_CORRECTIONS + 1
        cart = await session.get(Cart, kept["cart"].id, options=[selectinload(Cart.lines)])
        assert contents(cart) == (0, [0])


async def test_a_retry_sees_the_repeated_write_of_its_middleware(site, maker):
    async def writes(message, call_next):
        await session.run_sync(RAISE_TOTAL)
        kept.append(await session.scalar(select(Cart)))
        await session.commit()
        return await call_next(message)

    async def handler(n: int, message: Message):
        totals.append(kept[-1].total)
        session.add(Cart(id=2, total=0))
        await session.commit()
        if message.attempt < 3:
            raise Retry(after=0)

    kept = []
    totals = []
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler, attempts=3, middleware=[writes])
    assert totals == [5, 5, 5]


async def test_a_refreshed_value_is_undone_again(site, maker):
    async def handler(n: int, message: Message):
        session.add(Cart(id=2, total=0))
        await session.commit()
        if message.attempt < 3:
            await session.run_sync(RAISE_TOTAL)
            await session.refresh(cart)
        totals.append((await session.get(Cart, 1)).total)
        await session.commit()
        if message.attempt == 2:
            raise Retry(after=0)

    totals = []
    async with maker(expire_on_commit=False) as session:
        cart = await session.get(Cart, 1)
        await session.commit()
        await sales(site, maker, handler, attempts=3)
    assert totals == [5, 5, 0]


async def test_a_second_failure_does_not_bring_back_an_outdated_value(site, maker):
    async def handler(n: int, message: Message):
        totals.append((await session.get(Cart, 1)).total)
        await session.execute(text("update cart set total = :total"), {"total": 7 if message.attempt == 1 else 5})
        await session.refresh(cart)
        await session.commit()
        if message.attempt == 2:
            raise Retry(after=0)

    totals = []
    site.sql("update cart set total = 5")
    async with maker(expire_on_commit=False) as session:
        cart = await session.get(Cart, 1)
        await session.commit()
        site.sql("update cart set total = 0")
        await sales(site, maker, handler, attempts=3)
    assert totals == [5, 0, 0]
