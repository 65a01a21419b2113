"""When the ``after_commit`` listeners of joined sessions run, and what they find."""

import tracemalloc
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest
from sqlalchemy import ForeignKey, event, text
from sqlalchemy.orm import (
    DeclarativeBase,
    DynamicMapped,
    Mapped,
    Session,
    WriteOnlyMapped,
    attribute_keyed_dict,
    composite,
    mapped_column,
    relationship,
    scoped_session,
    sessionmaker,
)

from streamfw import App, SharedCommit, subscriber
from streamfw.errors import BrokerRefused, BuildError
from streamfw.orm.sqlalchemy import Sessions

from .sites import Sale
from .test_joined_losses import blocking_maker  # noqa: F401
from .test_joined_neighbours import ONCE
from .test_joined_sessions import app_of, maker, on, sales  # noqa: F401

# ruff: noqa: F811

delayed_sales = partial(sales, delay_listeners=True)


@on("sqlite")
@pytest.mark.parametrize("delays", [True, False])
async def test_the_order_of_listeners_is_chosen(site, blocking_maker, delays):
    heard = []

    def keep_files(session):
        heard.append("commit")

    def send_mail(**_): ...

    @subscriber("orders", transactional=True, workers=1)
    def handler(n: int):
        with blocking_maker() as session:
            event.listen(session, "after_commit", send_mail, named=True)
            for end in session.commit, session.rollback:
                session.execute(text("select 1"))
                end()

    event.listen(blocking_maker, "after_commit", keep_files)
    event.listen(blocking_maker, "after_rollback", lambda _: heard.append("rollback"))
    components = [Sessions(blocking_maker, join=True, delay_listeners=delays)]
    await site.handled(App(handler, name="default", broker=site.url, components=components), [1, 2])
    assert heard == (["commit", "rollback"] if delays is False else ["rollback", "commit"]) * 2


@on("sqlite")
async def test_the_end_of_a_savepoint_calls_no_listener_early(site, blocking_maker):
    mails = []

    @subscriber("orders", transactional=True, attempts=1)
    def handler(n: int):
        with blocking_maker.begin() as session, session.begin_nested():
            session.add(Sale(id=n))
            session.info["mails"] = [n]
        assert n == 2

    event.listen(blocking_maker, "after_commit", lambda session: mails.extend(session.info.pop("mails", [])))
    components = [Sessions(blocking_maker, join=True, delay_listeners=True)]
    await site.handled(App(handler, name="default", broker=site.url, components=components), [1, 2])
    assert mails == site.sales() == [2]


def keep_files(session): ...


@on("sqlite")
@pytest.mark.parametrize("target", ["maker", "base class", "class of an async maker"])
async def test_a_listener_of_all_sessions_is_refused_at_the_build_until_its_time_is_chosen(site, maker, target):
    class Tracked(Session): ...

    def handler(n: int): ...

    async def async_handler(n: int): ...

    if target == "class of an async maker":
        maker.configure(sync_session_class=Tracked)
    else:
        maker = sessionmaker(maker.kw["bind"].sync_engine, class_=Tracked)
    event.listen(maker if target == "maker" else Tracked, "after_commit", keep_files)
    with pytest.raises(ExceptionGroup) as refused:
        app_of(site, maker, async_handler).build()
    assert refused.group_contains(BuildError, match=r"keep_files.*delay_listeners=True.*delay_listeners=False")
    App(subscriber("orders")(handler), broker="memory://", components=[Sessions(maker, join=True)]).build()


@on("sqlite")
async def test_a_listener_of_one_session_is_refused_at_each_commit(site, blocking_maker, caplog):
    def handler(n: int):
        with session, suppress(BrokerRefused):
            session.add(Sale(id=n))
            session.commit()

    heard = []
    session = blocking_maker()
    event.listen(session, "after_commit", lambda _: heard.append("commit"))
    await site.handled(app_of(site, blocking_maker, handler, workers=1, middleware=[]), [1, 2])
    assert (site.sales(), site.waiting("orders.dead"), heard) == ([], [1, 2], [])
    assert "pass delay_listeners=False" in caplog.text


def test_a_choice_that_cannot_be_honoured_is_refused():
    with pytest.raises(TypeError, match="takes an async_sessionmaker or a sessionmaker"):
        Sessions(join=True, delay_listeners=True)
    with pytest.raises(TypeError, match="True or False, not 'false'"):
        Sessions(sessionmaker(), join=True, delay_listeners="false")


@on("sqlite")
async def test_a_late_listener_reads_models_with_any_kind_of_attribute(site, blocking_maker):
    class Base(DeclarativeBase): ...

    @dataclass
    class Size:
        words: int

    class Note(Base):
        __tablename__ = "note"
        id: Mapped[int] = mapped_column(primary_key=True)
        post: Mapped[int] = mapped_column(ForeignKey("post.id"))

    class Post(Base):
        __tablename__ = "post"
        id: Mapped[int] = mapped_column(primary_key=True)
        size: Mapped[Size] = composite(mapped_column("words"))
        log: WriteOnlyMapped[Note] = relationship()
        queried: DynamicMapped[Note] = relationship(overlaps="log")
        by_id: Mapped[dict[int, Note]] = relationship(
            collection_class=attribute_keyed_dict("id"), overlaps="log,queried"
        )

    def handler(n: int):
        post = Post(id=n, size=Size(9), log=[Note(id=1)], queried=[Note(id=2)], by_id={3: Note(id=3)})
        with blocking_maker.begin() as session:
            session.add(post)
            session.info["post"] = post

    @event.listens_for(blocking_maker, "after_commit")
    def index(session):
        post = session.info["post"]
        indexed.append((post.id, post.size, post.by_id[3].id))

    indexed = []
    Base.metadata.create_all(blocking_maker.kw["bind"])
    await delayed_sales(site, blocking_maker, handler, **ONCE)
    assert indexed == [(1, Size(9), 3)]


@on("sqlite")
@pytest.mark.parametrize("beside", ["an empty commit", "the session of a plugin"])
async def test_no_listener_runs_early(site, blocking_maker, beside):
    def handler(n: int):
        with blocking_maker() as session:
            session.add(Sale(id=n))
            if beside == "an empty commit":
                session.commit()
            else:
                Session(session.connection()).execute(text("select 1"))
            session.commit()

    seen = set()
    event.listen(blocking_maker, "after_commit", lambda _: seen.add(len(site.sales())))
    await delayed_sales(site, blocking_maker, handler)
    assert seen == {1}


@on("sqlite")
async def test_an_async_session_joins_again_after_its_listener_has_loaded_a_row(site, maker):
    async def handler(n: int):
        assert not session.in_transaction()
        session.info["sale"] = sale = Sale(id=n)
        session.add(sale)
        await session.commit()

    told = []
    async with maker() as session:
        event.listen(session.sync_session, "after_commit", lambda session: told.append(session.info["sale"].id))
        assert await delayed_sales(site, maker, handler, [1, 2], workers=1, **ONCE) == told == [1, 2]


@on("sqlite")
@pytest.mark.slow
async def test_a_loop_of_commits_keeps_each_object_once(site, blocking_maker):
    def handler(n: int):
        with blocking_maker(expire_on_commit=False) as session:
            session.add_all(kept := [Sale(id=number) for number in range(500)])
            session.commit()
            tracemalloc.start()
            for _ in range(50):
                session.connection()
                session.commit()
            bytes_per_object_and_commit.append(tracemalloc.get_traced_memory()[0] / len(kept) / 50)
            tracemalloc.stop()

    bytes_per_object_and_commit = []
    event.listen(blocking_maker, "after_commit", lambda _: None)
    await delayed_sales(site, blocking_maker, handler, **ONCE)
    assert bytes_per_object_and_commit[0] < 30


@on("sqlite")
async def test_messages_that_share_a_commit_and_a_session_tell_each_event_once(site, maker):
    async def handler(n: int):
        session.info.setdefault("sold", []).append(n)
        session.add(Sale(id=n))
        await session.commit()

    told = []
    async with maker() as session:
        event.listen(session.sync_session, "after_commit", lambda session: told.extend(session.info.pop("sold", [])))
        await delayed_sales(site, maker, handler, range(8), workers=1, commit=SharedCommit(4, 600), **ONCE)
    assert told == list(range(8))


@on("sqlite")
async def test_a_new_dict_with_the_same_keys_replaces_no_events(site, blocking_maker):
    def handler(n: int):
        with blocking_maker() as session:
            for number in range(3):
                session.info["changes"] = {"added": [number]}
                session.add(Sale(id=number))
                session.commit()
                session.info["changes"]["added"].append("never committed")

    told = []
    event.listen(blocking_maker, "after_commit", lambda session: told.extend(session.info.pop("changes")["added"]))
    assert await delayed_sales(site, blocking_maker, handler) == told == [0, 1, 2]


@pytest.mark.sampled
@pytest.mark.parametrize(("site", "workers"), [("sqlite", 1), ("postgres", 6)], indirect=["site"])
@pytest.mark.parametrize("collection", [list, set, dict])
async def test_a_session_that_is_never_removed_tells_each_event_once(site, blocking_maker, collection, workers):
    @event.listens_for(blocking_maker, "transient_to_pending")
    def collect(session, sale):
        events = session.info.setdefault("sold", collection())
        sold = (sale.id, object())
        events.append(sold) if collection is list else events.update({sold: None})

    def handler(n: int):
        scoped.add(Sale(id=n))
        scoped.commit()

    told = []
    scoped = scoped_session(blocking_maker)
    event.listen(blocking_maker, "after_commit", lambda session: told.extend(session.info.pop("sold")))
    await delayed_sales(site, blocking_maker, handler, range(20), workers=workers)
    assert sorted(n for n, _ in told) == list(range(20))
