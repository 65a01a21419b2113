"""A relationship to one object keeps its filter in a session that outlives a failed attempt."""

import pytest
from sqlalchemy import ForeignKey, select, text
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    contains_eager,
    joinedload,
    mapped_column,
    relationship,
    selectinload,
)

from .service_layer import open_accounts
from .test_joined_sessions import maker, on, sales  # noqa: F401

# ruff: noqa: F811


class Base(DeclarativeBase): ...


class Customer(Base):
    __tablename__ = "customer"
    id: Mapped[int] = mapped_column(primary_key=True)
    coupon: Mapped["Coupon | None"] = relationship(viewonly=True)


class Coupon(Base):
    __tablename__ = "coupon"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer_id: Mapped[int | None] = mapped_column(ForeignKey("customer.id"))
    uses: Mapped[int] = mapped_column(default=0)
    customer: Mapped[Customer | None] = relationship()


@pytest.fixture(autouse=True)
def tables(site, monkeypatch):
    monkeypatch.setattr("streamfw.orm.escapes._warned", set())
    open_accounts(site, [1])
    site.sql("create table customer as select 1 id union select 2")
    site.sql("create table coupon as select 1 id, 1 customer_id, 0 uses union select 2, 1, 0")


def first_with(attribute, condition, loader=contains_eager):
    """Return a query for the owner with the id 1."""
    owner = attribute.class_
    query = select(owner).where(owner.id == 1)
    if loader is contains_eager:
        return query.outerjoin(attribute.and_(condition)).options(contains_eager(attribute))
    return query.options(loader(attribute.and_(condition)))


async def id_in_retry(site, maker, query, name, change, queries_again=True):
    """Return the id of the related object that the retry sees. Only the failed attempt makes the change."""
    owners = []
    seen = []

    async def handler(n: int):
        if not owners:
            await change(session)
        if queries_again or not owners:
            owners.append(await session.scalar(query))
        await session.execute(text("update account set balance = 1"))
        seen.append(getattr(owners[-1], name))
        await session.commit()

    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    _, related = seen
    return related and related.id


def sending(sql):
    return lambda session: session.execute(text(sql))


@on("sqlite")
@pytest.mark.parametrize("loader", [contains_eager, joinedload, selectinload])
@pytest.mark.parametrize("queries_again", [True, False])
@pytest.mark.parametrize("change", ["select 1", "update coupon set uses = 1"])
@pytest.mark.parametrize(
    ("attribute", "condition", "expected"),
    [
        (Customer.coupon, Coupon.id == 2, 2),
        (Customer.coupon, Coupon.id == 9, None),
        (Coupon.customer, Customer.id == 1, 1),
        (Coupon.customer, Customer.id == 9, None),
    ],
    ids=["one of two coupons", "no coupon", "the customer", "no customer"],
)
async def test_a_retry_sees_what_the_filter_chose(
    site, maker, attribute, condition, expected, change, queries_again, loader
):
    query = first_with(attribute, condition, loader)
    assert await id_in_retry(site, maker, query, attribute.key, sending(change), queries_again) == expected


@on("sqlite")
@pytest.mark.parametrize(
    ("attribute", "condition", "change", "expected"),
    [
        (Customer.coupon, Coupon.id == 3, "insert into coupon values (3, 1, 0)", None),
        (Coupon.customer, Customer.id > 0, "update coupon set customer_id = 2", 1),
        (Coupon.customer, Customer.id > 0, "update coupon set customer_id = null", 1),
    ],
    ids=["inserted", "moved", "released"],
)
async def test_a_retry_does_not_see_an_undone_link(site, maker, attribute, condition, change, expected):
    query = first_with(attribute, condition)
    assert await id_in_retry(site, maker, query, attribute.key, sending(change)) == expected


@on("sqlite")
async def test_a_retry_sees_the_object_that_the_failed_attempt_has_deleted(site, maker):
    async def delete(session):
        await session.delete(await session.get(Coupon, 2))

    query = first_with(Customer.coupon, Coupon.id == 2)
    assert await id_in_retry(site, maker, query, "coupon", delete) == 2
