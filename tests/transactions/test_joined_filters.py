"""A relationship to one object keeps its filter in a session that outlives a failed attempt."""

import pytest
from sqlalchemy import Column, ForeignKey, Integer, Table, event, select, text
from sqlalchemy.orm import (
    DeclarativeBase,
    Load,
    Mapped,
    aliased,
    contains_eager,
    foreign,
    joinedload,
    mapped_column,
    noload,
    relationship,
    selectinload,
    with_loader_criteria,
)

from .service_layer import open_accounts
from .test_joined_sessions import maker, on, sales  # noqa: F401

# ruff: noqa: F811


class Base(DeclarativeBase): ...


class Customer(Base):
    __tablename__ = "customer"
    id: Mapped[int] = mapped_column(primary_key=True)
    coupon: Mapped["Coupon | None"] = relationship(viewonly=True)
    coupons: Mapped[list["Coupon"]] = relationship(viewonly=True)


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
@pytest.mark.parametrize(("deleted", "expected"), [(2, 2), (1, None)], ids=["its own", "that of another customer"])
async def test_only_a_deleted_object_returns(site, maker, deleted, expected):
    async def delete(session):
        await session.delete(await session.get(Coupon, deleted))

    site.sql("update coupon set customer_id = 2 where id = 1")
    query = first_with(Customer.coupon, Coupon.id == deleted)
    assert await id_in_retry(site, maker, query, "coupon", delete) == expected


@on("sqlite")
async def test_an_object_that_the_session_had_before_keeps_its_filter(site, maker):
    async def fetch(session):
        session.info["customer"] = await session.get(Customer, 1)

    query = first_with(Customer.coupon, Coupon.id == 2, selectinload)
    assert await id_in_retry(site, maker, query, "coupon", fetch) == 2


@on("sqlite")
async def test_a_nested_filter_is_kept(site, maker):
    async def handler(n: int):
        coupon = await session.scalar(select(Coupon).where(Coupon.id == 1).options(nested))
        await session.execute(text("update coupon set uses = 1"))
        seen.append((coupon, coupon.customer.coupon.id, [one.id for one in coupon.customer.coupons]))
        await session.commit()

    seen = []
    second = Coupon.id == 2
    nested = selectinload(Coupon.customer).options(
        selectinload(Customer.coupon.and_(second)), selectinload(Customer.coupons.and_(second))
    )
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    assert [ids for _, *ids in seen] == [[2, [2]]] * 2


@on("sqlite")
async def test_a_retry_can_insert_the_undone_rows_again(site, maker):
    async def handler(n: int):
        await session.execute(text("insert into customer values (1)"))
        await session.execute(text("insert into coupon values (2, 1, 0)"))
        owners.append(await session.scalar(first_with(Customer.coupon, Coupon.id == 2)))
        await session.commit()

    owners = []
    site.sql("delete from customer")
    site.sql("delete from coupon")
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    assert owners[1].coupon.id == 2


@on("sqlite")
async def test_a_listener_sees_no_query_that_the_program_has_not_sent(site, maker):
    def require_tenant(execution):
        if execution.is_select and not (execution.is_column_load or execution.is_relationship_load):
            assert execution.execution_options["tenant"] == "a"

    async def listen(session):
        event.listen(session.sync_session, "do_orm_execute", require_tenant)

    query = first_with(Customer.coupon, Coupon.id == 2).execution_options(tenant="a")
    assert await id_in_retry(site, maker, query, "coupon", listen) == 2


@on("sqlite")
@pytest.mark.filterwarnings("ignore:.*noload.*:DeprecationWarning")
async def test_a_relationship_that_never_loads_itself_keeps_its_object(site, maker):
    class Base(DeclarativeBase): ...

    class Owner(Base):
        __table__ = Customer.__table__

    class Voucher(Base):
        __table__ = Coupon.__table__
        owner = relationship(Owner, lazy="noload", viewonly=True)

    query = first_with(Voucher.owner, Owner.id == 1)
    assert await id_in_retry(site, maker, query, "owner", sending("select 1")) == 1


@on("sqlite")
async def test_get_does_not_find_an_owner_whose_row_is_undone(site, maker):
    async def handler(n: int):
        found.append(await session.get(Customer, 1))
        await session.execute(text("insert into customer values (1)"))
        owners.append(await session.scalar(first_with(Customer.coupon, Coupon.id == 2)))
        await session.commit()

    found = []
    owners = []
    site.sql("delete from customer")
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    assert found == [None, None]


@on("sqlite")
@pytest.mark.filterwarnings("ignore:Multiple rows returned")  # the refresh looks for the deleted row among both
async def test_a_retry_can_use_up_the_chosen_object_again(site, maker):
    async def handler(n: int):
        customer = await session.scalar(first_with(Customer.coupon, Coupon.id == 2))
        owners.append(customer)
        await session.delete(customer.coupon)
        await session.commit()

    owners = []
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    assert site.sql("select id from coupon") == [(1,)]


@on("sqlite")
async def test_any_filter_is_kept_if_its_table_is_unchanged(site, maker):
    async def fetch(session):
        session.info["customer"] = await session.get(Customer, 1)

    criteria = with_loader_criteria(Coupon, Coupon.id == 2)
    query = select(Customer).where(Customer.id == 1).options(selectinload(Customer.coupon), criteria)
    assert await id_in_retry(site, maker, query, "coupon", fetch) == 2


@on("sqlite")
@pytest.mark.parametrize("lazy", ["dynamic", "write_only"])
async def test_a_relationship_that_holds_no_members_costs_no_attempt(site, maker, lazy):
    class Base(DeclarativeBase): ...

    class Voucher(Base):
        __table__ = Coupon.__table__.to_metadata(Base.metadata)

    class Owner(Base):
        __table__ = Customer.__table__.to_metadata(Base.metadata)
        vouchers = relationship(Voucher, lazy=lazy)

    async def handler(n: int):
        await session.execute(text("update account set balance = balance + 1"))
        session.add(owner)
        await session.commit()

    async with maker(expire_on_commit=False) as session:
        owner = await session.get(Owner, 1)
        owner.vouchers.add(Voucher(id=3))
        await session.commit()
        session.expunge(owner)
        await sales(site, maker, handler)
    assert site.sql("select balance from account") == [(101,)]


@on("sqlite")
@pytest.mark.filterwarnings("ignore:.*noload.*:DeprecationWarning")
@pytest.mark.parametrize(
    "others",
    [lambda: noload("*"), lambda: Load(Customer).noload("*")],
    ids=["of all classes", "of the owner"],
)
async def test_an_option_that_loads_nothing_else_keeps_the_members(site, maker, others):
    async def handler(n: int):
        customer = await session.scalar(query)
        await session.execute(text("update account set balance = 1"))
        seen.append((customer, customer.coupon.id, [one.id for one in customer.coupons]))
        await session.commit()

    seen = []
    query = first_with(Customer.coupon, Coupon.id == 2).options(contains_eager(Customer.coupons), others())
    async with maker(expire_on_commit=False) as session:
        await sales(site, maker, handler)
    assert [ids for _, *ids in seen] == [[2, [2]]] * 2


@on("sqlite")
@pytest.mark.parametrize("has_primary_key", [True, False])
async def test_a_filter_chooses_among_the_rows_of_a_key_that_is_not_unique(site, maker, has_primary_key):
    class Base(DeclarativeBase): ...

    class Voucher(Base):
        __table__ = Table(
            "coupon", Base.metadata, Column("id", Integer, primary_key=has_primary_key), Column("customer_id", Integer)
        )
        __mapper_args__ = {"primary_key": [__table__.c.id]}

    class Owner(Base):
        __table__ = Customer.__table__.to_metadata(Base.metadata)
        voucher = relationship(Voucher, primaryjoin=foreign(__table__.c.id) == Voucher.customer_id, viewonly=True)

    query = first_with(Owner.voucher, Voucher.id == 2)
    assert await id_in_retry(site, maker, query, "voucher", sending("select 1")) == 2


@on("sqlite")
async def test_a_retry_does_not_see_an_undone_link_to_a_unique_column(site, maker):
    class Base(DeclarativeBase): ...

    class Owner(Base):
        __tablename__ = "owner"
        id: Mapped[int] = mapped_column(primary_key=True)
        number: Mapped[int] = mapped_column(unique=True)

    class Voucher(Base):
        __tablename__ = "coupon"
        id: Mapped[int] = mapped_column(primary_key=True)
        customer_id: Mapped[int] = mapped_column(ForeignKey(Owner.number))
        owner = relationship(Owner)

    site.sql("create table owner as select id, id number from customer")
    query = first_with(Voucher.owner, Owner.id > 0)
    assert await id_in_retry(site, maker, query, "owner", sending("update coupon set customer_id = 2")) == 1


@on("sqlite")
async def test_a_relationship_to_a_subquery_does_not_keep_an_undone_write(site, maker):
    class Base(DeclarativeBase): ...

    class Voucher(Base):
        __table__ = Coupon.__table__.to_metadata(Base.metadata)

    unused = aliased(Voucher, select(Voucher).where(Voucher.uses == 0).subquery())

    class Owner(Base):
        __table__ = Customer.__table__.to_metadata(Base.metadata)
        voucher = relationship(unused, primaryjoin=__table__.c.id == unused.customer_id, uselist=False, viewonly=True)

    site.sql("update coupon set uses = 1 where id = 1")
    query = select(Owner).where(Owner.id == 1).options(selectinload(Owner.voucher))
    assert await id_in_retry(site, maker, query, "voucher", sending("update coupon set uses = 1 - uses")) == 2


@on("sqlite")
async def test_a_relationship_through_links_does_not_keep_an_undone_write_to_its_target(site, maker):
    class Base(DeclarativeBase): ...

    class Voucher(Base):
        __table__ = Coupon.__table__.to_metadata(Base.metadata)

    link = Table(
        "link", Base.metadata, Column("one", ForeignKey("customer.id")), Column("other", ForeignKey("coupon.id"))
    )

    class Owner(Base):
        __table__ = Customer.__table__.to_metadata(Base.metadata)
        voucher = relationship(
            Voucher,
            secondary=link,
            primaryjoin=__table__.c.id == link.c.one,
            secondaryjoin=(link.c.other == Voucher.id) & (Voucher.uses == 0),
            uselist=False,
            viewonly=True,
        )

    site.sql("create table link as select customer_id one, id other from coupon")
    site.sql("update coupon set uses = 1 where id = 1")
    query = select(Owner).where(Owner.id == 1).options(selectinload(Owner.voucher))
    assert await id_in_retry(site, maker, query, "voucher", sending("update coupon set uses = 1 - uses")) == 2
