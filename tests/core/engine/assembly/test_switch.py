"""A switch gives each type its handler.

tests/generated/verdicts combines it with the other options, on every broker.
"""

import enum
import logging
import os
from operator import attrgetter
from typing import Annotated

import msgspec
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from streamfw import (
    TOMBSTONE,
    Ack,
    App,
    Batch,
    DeadLetter,
    Drop,
    Header,
    Message,
    QueueTable,
    Retry,
    Router,
    SharedCommit,
    State,
    Switch,
)
from streamfw.asyncapi import breaking_changes, document_of
from streamfw.cli.check import check
from streamfw.codec import JsonCodec, MsgpackCodec
from streamfw.inbox import Inbox
from streamfw.testing import SyncTestApp, TestApp
from streamfw_postgres import Wal
from streamfw_rabbit import Exchange, RabbitQueue
from tests.features.transactions.sites import Site
from tests.helpers import eventually

PAID = {"type": "paid"}


class Paid(msgspec.Struct, tag="paid"):
    amount: int


class Placed(msgspec.Struct, tag="placed"):
    item: str


class Kind(enum.Enum):
    PAID = "paid"
    PLACED = "placed"


async def book(event: Paid) -> int:
    logging.getLogger("shop").warning("booking")
    return 60 // event.amount


async def reserve(event: Placed) -> None: ...


def process_id(event: Placed) -> int:
    return os.getpid()


def switch(source="orders", **options) -> Switch:
    orders = Switch(source, **{"by": Header("type"), "otherwise": Drop, **options})
    orders.case(Kind.PAID, publishes="receipts")(book)
    return orders


def counts(app: App) -> dict[str, float]:
    return {one.labels["case"]: one.value for one in app.metrics() if one.name == "streamfw_case_messages_total"}


def mistake_of(app: App):
    with pytest.raises(ExceptionGroup) as raised:
        app.build()
    [mistake] = raised.value.exceptions
    return mistake


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
@pytest.mark.parametrize("by", [Header("type"), "type", lambda message: Kind(message.headers["type"])])
async def test_each_case_has_its_own_type_parameters_and_target(by, codec):
    orders = switch(by=by)

    async def lifespan():
        yield "a "

    @orders.case("placed", publishes="labels")
    def label(event: Placed, article: Annotated[str, State]) -> str:
        return article + event.item

    async with TestApp(App(orders, codec=codec, lifespan=lifespan)) as tb:
        await tb.publish("orders", Placed("hat"), headers={"type": "placed"})
        await tb.publish("orders", Paid(3), headers=PAID)
        await tb.settle()
    assert [(one.value, one.subscriber) for one in tb.received(book)] == [(Paid(3), "orders('orders'), case paid")]
    assert [one.value for one in tb.received("label")] == [Placed("hat")]
    assert [one.value for one in tb.published("labels") + tb.published("receipts")] == ["a hat", 20]
    tb.assert_acked(orders, times=2)
    with pytest.raises(AssertionError, match="case paid were dropped"):
        tb.assert_dropped(book)


@pytest.mark.parametrize("options", [{}, {"commit": SharedCommit(5)}])
@pytest.mark.parametrize("has_store", [False, True])
async def test_a_case_with_a_session_makes_the_switch_transactional(tmp_path, has_store, options):
    site = Site("sqlite", tmp_path / "shop.db")
    site.sql("create table booked (amount int)")
    orders = Switch("orders", by=Header("type"), ordered_by="key", otherwise=Drop, **options)
    orders.case("placed")(reserve)

    @orders.case("paid")
    async def book(event: Paid, session: AsyncSession) -> None:
        await session.execute(text(f"insert into booked values ({event.amount})"))
        if event.amount < 0:
            raise DeadLetter("negative")

    url = f"sqlite:///{tmp_path}/shop.db"
    app = (
        App(orders, brokers={"default": "memory://", "db": url}, store="db")
        if has_store
        else App(orders, name="default", broker=url)
    )
    async with TestApp(app, live=True) as tb:
        for kind, event in [("placed", Placed("hat")), ("new", {}), ("paid", Paid(-1)), ("paid", Paid(3))]:
            await tb.publish("orders", event, key="7", headers={"type": kind})
        await tb.settle()
    tb.assert_acked(reserve, times=1)
    tb.assert_dropped(orders, times=1)
    tb.assert_dead_lettered(book, times=1)
    assert [row[0] for row in site.sql("select amount from booked")] == [3]


def test_an_explicit_option_is_not_overruled():
    orders = switch(transactional=False)

    @orders.case("placed")
    async def store(event: Placed, session: AsyncSession) -> None: ...

    assert "needs transactional=True" in str(mistake_of(App(orders)))


@pytest.mark.parametrize(
    ("otherwise", "kind"), [(Drop, Drop), (Ack, Ack), (DeadLetter, DeadLetter), (Retry(600), Retry)]
)
async def test_other_types_are_counted_under_one_label(otherwise, kind, caplog):
    caplog.set_level(logging.INFO, "streamfw")
    async with TestApp(App(switch(otherwise=otherwise))) as tb:
        await tb.publish("orders", Paid(1))
        for number in range(30):
            await tb.publish("orders", b"no JSON", headers={"type": f"new-{number}"})
        await tb.settle()
        assert counts(tb.app) == {"paid": 0, "otherwise": 31}
    assert [type(one.outcome) for one in tb.received("orders")] == [kind] * 31
    assert [one.levelname for one in caplog.records if "logged once" in one.message] == ["WARNING"] + ["INFO"] * 19
    if kind is DeadLetter:
        tb.assert_dead_lettered("orders", times=1, reason="header 'type' gives the type 'new-7'")


@pytest.mark.parametrize("by", ["type", lambda message: msgspec.json.decode(message.body)["type"]])
async def test_each_other_type_is_logged_once_and_a_false_one_is_a_type(by, caplog):
    caplog.set_level(logging.INFO, "streamfw")
    async with TestApp(App(switch(by=by, otherwise=DeadLetter))) as tb:
        for number, value in enumerate([0, "", None] * 2):
            await tb.publish("orders", {"type": value}, message_id=str(number))
        await tb.settle()
    logged = [(one.levelname, one.message_id) for one in caplog.records if "logged once" in one.message]
    assert logged == [("INFO", "0"), ("INFO", "1"), ("WARNING", "2")]
    for shown in ("the type 0", "the type ''", "no type"):
        tb.assert_dead_lettered("orders", times=2, reason=f"gives {shown},")


def key_unless_spam(message):
    if message.key == "spam":
        raise Drop
    return message.key


@pytest.mark.parametrize("by", [attrgetter("key"), key_unless_spam])
async def test_a_case_of_several_types(by):
    orders = switch(by=by)
    orders.case("new", Kind.PLACED, None)(reserve)
    async with TestApp(App(orders)) as tb:
        for key in ("new", "placed", None, "spam"):
            await tb.publish("orders", Placed("hat"), key=key)
        await tb.settle()
    tb.assert_acked(reserve, times=3)
    tb.assert_dropped(orders, times=1)


@pytest.mark.parametrize(("name", "expected"), [(None, "shop_orders"), ("-my events-", "my_events"), ("*", "switch")])
def test_the_name_of_a_switch_stands_for_that_of_a_handler(name, expected):
    [declared] = switch("shop.orders", name=name).declarations()
    assert declared.handler.__name__ == declared.handler.__qualname__ == expected


@pytest.mark.parametrize("twin", ["1", True])
def test_two_cases_share_neither_a_name_nor_a_value(twin):
    orders = switch(by="type")
    orders.case(1)(reserve)
    App(orders).build()
    orders.case(twin)(process_id)
    assert "reserve handles this type already" in str(mistake_of(App(orders)))


def test_def_cases_can_share_a_transaction(tmp_path):
    orders = Switch("orders", by="type", otherwise=Drop)

    @orders.case("placed")
    def store(event: Placed, session: Session) -> None: ...

    [one] = App(orders, name="default", broker=f"sqlite:///{tmp_path}/q.db").build().subscribers
    assert one.subscription.transactional


def test_handlers_for_other_and_missing_types():
    def other(message: Message) -> None: ...

    def untyped(event: dict | None) -> None: ...

    orders = switch(by="type", otherwise=other)
    orders.case(None)(untyped)
    with SyncTestApp(App(orders)) as tb:
        for body in ({"type": 7}, {}):
            tb.publish("orders", body, key="7")
        tb.settle()
    tb.assert_acked(other, times=1)
    assert [one.value for one in tb.received(untyped)] == [{}]


async def test_a_tombstone_has_no_type():
    [one] = App(switch(by="type")).build().subscribers
    assert isinstance(await one.compiled.call(Message(name="orders", body=TOMBSTONE)), Drop)


async def test_an_app_is_tested_twice_with_its_inbox():
    app = App(switch(middleware=[Inbox()]))
    for _ in range(2):
        async with TestApp(app) as tb:
            await tb.publish("orders", Paid(1), headers=PAID, message_id="a")
            await tb.publish("orders", Paid(1), headers=PAID, message_id="a")
            await tb.settle()
            assert counts(app) == {"paid": 1, "otherwise": 0}
        tb.assert_acked(book, times=1)


@pytest.mark.parametrize(
    ("by", "body", "reason"),
    [
        (Header("type"), b"{}", r"not UTF-8: b'\xff'; a type is text"),
        ("type", b"{", "DecodeError"),
        ("type", b'{"type": []}', "$.type"),
        (lambda message: message.headers["kind"], b"{}", "has raised KeyError"),
        (lambda message: message.body, b"{}", "has returned bytes"),
    ],
)
async def test_an_unreadable_type_is_a_dead_letter(by, body, reason):
    async with TestApp(App(switch(by=by)), raise_errors=False) as tb:
        await tb.publish("orders", body, headers={"type": b"\xff"})
        await tb.settle()
    tb.assert_dead_lettered("orders", times=1, reason=reason)


async def test_a_routing_key_chooses_the_case():
    queue = RabbitQueue("orders", exchange=Exchange("events", "topic"), bind="#")
    async with TestApp(App(switch(queue, by=lambda message: message.routing_key), broker="amqp://127.0.0.1:1")) as tb:
        await tb.publish("events", Paid(1), key="paid")
        await tb.settle()
    tb.assert_acked(book, times=1)


@pytest.mark.slow
async def test_cases_reply_also_from_a_process():
    orders = switch()
    orders.case("placed")(reserve)
    orders.case("heavy", run_in="process")(process_id)
    async with App(orders, broker="memory://").running() as app:
        assert await app.request("orders", Paid(2), int, headers=PAID, timeout=60) == 30
        assert await app.request("orders", Placed("hat"), int | None, headers={"type": "placed"}, timeout=60) is None
        assert await app.request("orders", Placed("hat"), int, headers={"type": "heavy"}, timeout=60) != os.getpid()


@pytest.mark.parametrize("options", [{}, {"task_per_message": True}, {"transactional": True, "commit": SharedCommit()}])
async def test_records_name_the_case(caplog, tmp_path, options):
    async with App(
        switch(by="type", attempts=1, **options), name="default", broker=f"sqlite:///{tmp_path}/a.db"
    ).running() as app:
        await app.publish_many("orders", [Paid(0), b"{"])
        await eventually(lambda: caplog.text.count("goes to orders.dead") == 2)
    failed, unreadable = (one for one in caplog.records if "goes to" in one.message)
    assert failed.message.startswith("orders('orders'), case paid: message")
    assert (failed.subscriber, failed.case) == ("orders('orders')", "paid")
    assert not hasattr(unreadable, "case")
    assert {one.case for one in caplog.records if one.name == "shop"} == {"paid"}


def test_routers_and_the_configuration_apply(monkeypatch):
    router = Router("eu.", attempts=4)
    router.include(switch("shop.orders"))
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__SHOP_ORDERS__WORKERS", "3")
    [one] = App(router).build().subscribers
    assert (one.subscription.name, one.subscription.attempts, one.subscription.workers) == ("eu.shop.orders", 4, 3)
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__BOOK__WORKERS", "3")
    assert "name the switch, 'shop_orders'" in str(mistake_of(App(router)))


@pytest.mark.parametrize(
    ("options", "words"),
    [
        *(({"by": by}, "by: ") for by in (Header, None, "", reserve, lambda: "paid")),
        ({"otherwise": None}, "neither a handler nor an outcome"),
        ({"batch": Batch(5)}, "remove batch="),
        ({"worker": 2}, "no such option"),
        ({"otherwise": process_id, "transactional": True}, "process_id is a `def`"),
        ({"source": QueueTable("orders", id="id")}, "rows have one type"),
        ({"source": Wal("orders")}, "rows have one type"),
    ],
)
def test_mistakes_of_a_switch(options, words):
    mistake = mistake_of(App(switch(**options), name="default", broker="postgres://127.0.0.1:1/shop"))
    assert words in str(mistake)
    assert mistake.location.endswith(f"test_switch.py:{switch.__code__.co_firstlineno + 1}")


@pytest.mark.parametrize(
    ("value", "options", "words"),
    [
        ("paid", {}, "case paid: book handles this type already"),
        (1, {}, "a header is text"),
        (["a"], {}, "a type is text"),
        (Placed, {}, "a type is text"),
        ("otherwise", {}, "reserved"),
        ("a", {"workers": 2}, "move it to Switch"),
        ("a", {"publishes": "b", "workers": 2}, "move it to Switch"),
        ("a", {"publishes": "b", "worker": 2}, "no such option"),
        ("a", {"publish": "b"}, "a case takes publishes"),
        ("a", {"publishes": 5}, "5 is not text"),
    ],
)
def test_mistakes_of_a_case(value, options, words):
    orders = switch()
    handler = process_id if "publishes" in options else reserve
    orders.case(value, **options)(handler)
    mistake = mistake_of(App(orders))
    assert words in str(mistake)
    assert mistake.location.endswith(f"test_switch.py:{handler.__code__.co_firstlineno}")


@pytest.mark.parametrize("value", ["*", "order.*", "order.#", "order.>"])
def test_a_wildcard_as_a_word_of_a_case_is_refused(value):
    orders = switch()
    orders.case(value)(reserve)
    assert "a case is no pattern" in str(mistake_of(App(orders, broker="memory://")))


@pytest.mark.parametrize(("value", "warns"), [("order*", 1), ("^order", 1), ("order.paid", 0)])
async def test_a_case_is_no_pattern(value, warns, caplog):
    orders = switch()
    orders.case(value)(reserve)
    async with TestApp(App(orders)) as tb:
        await tb.publish("orders", Placed("tea"), headers={"type": value})
        await tb.settle()
        tb.assert_acked(reserve, times=1)
    assert caplog.text.count("a case is no pattern") == warns


def as_a_case(method):
    orders = switch()
    orders.case(None)(method)
    return orders


def in_a_router(method):
    router = Router()
    router.subscriber("orders")(method)
    return router


@pytest.mark.parametrize("marked", [as_a_case, in_a_router, lambda method: switch(otherwise=method)])
async def test_the_advice_for_a_method_works(marked):
    class Shop:
        async def ship(self, item: str) -> None:
            self.shipped = item

    assert "such as Shop().ship" in str(mistake_of(App(marked(Shop.ship))))
    shop = Shop()
    async with TestApp(App(marked(shop.ship))) as tb:
        await tb.publish("orders", "tea")
        await tb.settle()
    assert shop.shipped == "tea"


def test_wrong_uses():
    orders = switch()
    assert "has no cases" in str(mistake_of(App(Switch("orders", by="type", otherwise=Drop))))
    assert "give the app its Switch" in str(mistake_of(App(book)))
    with pytest.raises(TypeError, match="needs the type"):
        orders.case(book)
    with pytest.raises(TypeError, match="is one subscriber"):
        orders.subscriber("paid")
    with pytest.raises(TypeError, match="is one subscriber"):
        orders.include(Router())


def test_forgotten_switches_are_reported():
    given = switch("given_events", otherwise=process_id)
    _kept = switch("forgotten_events")
    app = App(given)
    app.build()
    [warning] = [text for _, text in app.likely_mistakes(whole_process=True) if "_events (" in text]
    assert warning.startswith("forgotten_events (")


def make_app() -> App:
    return App(switch())


def test_check_names_the_cases(capsys):
    check(f"{__name__}:make_app")
    shown = " ".join(capsys.readouterr().out.split())
    assert "Cases of orders, by header 'type'" in shown
    assert "paid book receipts otherwise Drop" in shown


def document(by, **cases):
    orders = Switch("orders", by=by, otherwise=Drop)
    for value, handler in cases.items():
        orders.case(value)(handler)
    return document_of(App(orders))


def test_asyncapi_has_an_operation_per_case():
    found = document_of(make_app())
    assert list(found["operations"]) == ["book", "send.receipts"]
    assert found["operations"]["book"]["x-streamfw-case"] == {"by": "header 'type'", "name": "paid"}
    assert found["channels"]["orders"]["messages"]["Paid"]["headers"]["properties"]["type"]["enum"] == ["paid"]


@pytest.mark.parametrize("by", [Header("type"), "type"])
def test_versions_are_compared_case_by_case(by):
    one = document(by, paid=book)
    both = document(by, paid=book, placed=reserve)
    assert breaking_changes(one, both) == []
    [removed] = breaking_changes(both, one)
    assert "no longer has the case 'placed'" in removed
    assert "in the case 'paid'" in breaking_changes(both, document(by, paid=reserve, placed=book))[0]


def test_a_union_may_become_a_switch_by_its_tag():
    app = App()

    @app.subscriber("orders")
    async def handle(event: Paid | Placed) -> None: ...

    assert breaking_changes(document_of(app), document("type", paid=book, placed=reserve)) == []
    assert breaking_changes(document_of(app), document("type", paid=book))
    assert breaking_changes(document_of(app), document(Header("type"), paid=book, placed=reserve))
