"""The build refuses programs that would do harm, all in one run. A command can still inspect them."""

import dataclasses
import functools
import inspect
from datetime import datetime
from enum import Enum, StrEnum
from typing import Annotated, NamedTuple

import msgspec
import pytest
from fast_depends import Depends
from pydantic import BaseModel, BeforeValidator, Field, RootModel, create_model, v1, validate_call

from streamfw import App, Batch, Header, Message, Publisher, Retry, Router, Switch, Template, every, subscriber
from streamfw.inbox import Inbox
from streamfw.outbox import Tracked
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from streamfw_nats import NatsConsumer
from streamfw_postgres import Wal
from streamfw_rabbit import Exchange, RabbitQueue

KAFKA = "kafka://127.0.0.1:1"
NATS = "nats://127.0.0.1:1"
POSTGRES = "postgres://127.0.0.1:1/shop"
RABBIT = "amqp://127.0.0.1:1"


def reader(source="orders", **options):
    async def ship(order: int) -> None: ...

    return subscriber(source, **options)(ship)


def refusals(*handlers, **options):
    """Return the texts of an app's refusals, after checking that they stop the build, but not an inspection."""
    app = App(*handlers, **{"name": "shop", "broker": "memory://", **options})
    try:
        app.build()
        raised = []
    except ExceptionGroup as errors:
        raised = [str(error) for error in errors.exceptions]
    app._ignore_refusals()
    assert [str(error) for error in app.build().refusals] == raised
    return raised


def assert_refused(words, *handlers, **options):
    (text,) = refusals(*handlers, **options)
    assert words in text


def test_all_refusals_come_in_one_run():
    async def rule(error): ...

    async def refund(cents: int) -> None:
        Retry(5)

    @subscriber("orders.*", on_error={ValueError: rule}, publishes="paid", on_dead_letter=refund, dead_letter=None)
    async def pay(cents: int = Field(gt=0)) -> None:
        Retry(5)

    texts = refusals(pay, reader("mail", on_dead_letter=refund, attempts=1), reader("mail.dead"))
    expected = ["dead_letter=None", "nothing to publish", "is literal", "`raise`", "constraint", "never awaited"]
    expected += ["`raise`", "of all groups"]
    assert [words in text for words, text in zip(expected, texts, strict=True)] == [True] * len(expected)


@pytest.mark.parametrize("mistake", [{"workers": -1}, {"on_error": 5}, {"codec": 5}, {"replies_to": 5}])
def test_a_mistake_hides_no_refusal(mistake):
    async def layer(message, call_next):
        Retry(5)

    @subscriber("orders.*", publishes="paid", middleware=[layer], **mistake)
    async def pay(cents: int = Field(gt=0)) -> None:
        Retry(5)

    with pytest.raises(ExceptionGroup) as raised:
        App(pay, broker=POSTGRES).build()
    for words in (*mistake, "layer is neither", "pay is neither", "constraint", "to publish", "literal", "has no name"):
        assert words in str(raised.value)


def test_a_wrong_parameter_hides_no_refusal():
    @subscriber("orders")
    async def pay(cents: int, euros: int) -> None:
        Retry(5)

    with pytest.raises(ExceptionGroup, match=r"(?s)euros.*neither raised.*has no name"):
        App(pay, broker=POSTGRES).build()


def test_a_bare_outcome_is_found_wherever_it_is_imported():
    from streamfw import Drop

    async def by_name(order: int) -> None:
        from streamfw import Retry as Again

        Again(5)

    async def by_module(order: int) -> None:
        import streamfw as fw

        fw.Retry(5)

    async def by_closure(order: int) -> None:
        Drop()

    async def raising(order: int) -> None:
        from streamfw import Retry

        raise Retry(5)

    async def foreign(order: int) -> None:
        from urllib3 import Retry

        Retry(5)

    for handler in (by_name, by_module, by_closure):
        assert_refused("neither raised nor returned", subscriber("orders")(handler))
    for handler in (raising, foreign):
        assert refusals(subscriber("orders")(handler)) == []


def test_a_bare_outcome_is_found_in_any_middleware():
    class Layer:
        async def __call__(self, message, call_next):
            Retry(5)

    for layer in (Layer(), Layer().__call__, functools.partial(Layer.__call__, None)):
        assert_refused("neither raised nor returned", reader(), middleware=[layer])
        assert_refused("neither raised nor returned", reader(middleware=[layer]))


def test_a_case_and_a_decorator_are_checked():
    orders = Switch("orders", by=Header("type"), otherwise=Retry)

    def retrying(handler):
        @functools.wraps(handler)
        async def call(order):
            try:
                return await handler(order)
            except OSError:
                Retry(5)

        return call

    @orders.case("paid")
    @retrying
    async def ship(order: int) -> None: ...

    assert_refused("retrying.<locals>.call is neither raised nor returned", orders)


def test_middleware_is_checked():
    async def retrying(message, call_next):
        if not await call_next(message):
            Retry(5)

    assert_refused("write `raise`", reader(middleware=[retrying]))
    assert_refused("write `raise`", reader(), reader("mail"), middleware=[retrying])


def test_publishes_of_a_switch_needs_one_case_with_a_result():
    async def bill(order: int) -> int: ...
    async def note(order: int) -> None: ...

    orders = Switch("orders", by=Header("type"), otherwise=Retry, publishes="receipts")
    orders.case("placed")(note)
    assert_refused("nothing to publish", orders)
    orders.case("paid")(bill)
    assert refusals(orders) == []
    orders.case("shipped", publishes="receipts")(note)
    assert_refused("nothing to publish", orders)


def test_publishes_of_a_router_needs_one_subscriber_with_a_result():
    async def bill(order: int) -> int: ...
    async def note(order: int) -> None: ...

    router = Router(publishes="receipts")
    router.subscriber("placed")(note)
    assert_refused("nothing to publish", router)
    router.subscriber("paid")(bill)
    assert refusals(router) == []


def test_a_subscriber_of_a_router_may_do_without_dead_letters():
    async def ship(order: int) -> None: ...

    router = Router(on_dead_letter=ship, attempts=1)
    router.subscriber("orders", dead_letter=None)(ship)
    assert refusals(router) == []


@dataclasses.dataclass
class Settings:
    debug: bool = False


class Model(BaseModel):
    id: int


class Payment(msgspec.Struct):
    cents: int = Field(gt=0)


class Pair(NamedTuple):
    cents: int = Field(gt=0)


@pytest.mark.parametrize("body", [Payment, Pair])
def test_a_constraint_in_a_batch_is_refused(body):
    @subscriber("payments", batch=Batch(5))
    def pay(payments: list[body]) -> None: ...

    assert_refused(f"field 'cents' of {body.__name__}", pay)


def taking(body, default=inspect.Parameter.empty):
    async def pay(payment) -> None: ...

    pay.__annotations__["payment"] = body
    if default is not inspect.Parameter.empty:
        pay.__defaults__ = (default,)
    return subscriber("payments")(pay)


@pytest.mark.parametrize("field", [Field, v1.Field])
def test_a_field_never_arrives_as_a_value(field):
    @dataclasses.dataclass
    class Cleanup:
        dry_run: bool = field(default=False, description="only look")

    def provider(cents: int = field(default=3)): ...

    async def provided(order: int, cents=Depends(provider)) -> None: ...
    async def header(order: int, cents: Annotated[int, Header("cents")] = field(default=3)) -> None: ...

    assert_refused("field 'dry_run' of Cleanup: ", taking(Cleanup))
    assert_refused("parameter 'cents' of provider", subscriber("orders")(provided))
    assert_refused("parameter 'cents': ", subscriber("orders")(header))
    assert_refused("is not checked", taking(int, field(gt=0)))
    assert refusals(taking(int, field(description="in cents"))) == []


def test_a_provider_that_reads_a_field_of_the_body_may_describe_it():
    def describing(id: int = Field(description="the key")): ...
    def constraining(id: int = Field(gt=0)): ...

    def reading(provider):
        async def ship(order: Model, checked=Depends(provider)) -> None: ...

        return subscriber("orders")(ship)

    assert refusals(reading(describing)) == []
    assert_refused("is not checked", reading(constraining))


def test_validate_call_enforces_a_field():
    @validate_call
    async def pay(cents: int = Field(gt=0)) -> None: ...

    assert refusals(subscriber("payments")(pay)) == []


@pytest.mark.parametrize(
    ("field", "is_refused"),
    [
        ((Annotated[int, msgspec.Meta(gt=0)], ...), True),
        ((list[Annotated[int, msgspec.Meta(ge=0)]], ...), True),
        ((Annotated[int, v1.Field(gt=0)], ...), True),
        ((int, v1.Field(gt=0)), True),
        ((Annotated[int, msgspec.Meta(description="in cents")], ...), False),
        ((int, Field(gt=0)), False),
        ((Model, Model(id=1)), False),
    ],
)
def test_a_model_ignores_the_constraints_of_other_libraries(field, is_refused):
    outer = create_model("Outer", inner=(create_model("Inner", cents=field), ...))
    assert ["field 'cents' of Inner" in text for text in refusals(taking(list[outer]))] == [True] * is_refused


@pytest.mark.parametrize(
    ("annotation", "is_refused"),
    [
        *[(cls, True) for cls in (int, int | None, list[str], dict[str, int], Settings, Model)],
        *[(cls, False) for cls in (datetime, datetime | None, str, bytes, Message, RootModel[datetime])],
        (Annotated[int, BeforeValidator(len)], False),
    ],
)
def test_a_schedule_gets_only_its_time(annotation, is_refused):
    async def tick(at) -> None: ...

    tick.__annotations__["at"] = annotation
    assert len(refusals(every(seconds=5)(tick))) == is_refused


@pytest.mark.parametrize("provider", [lambda: Settings(), Settings], ids=["function", "class"])
async def test_a_sole_parameter_with_depends_gets_the_value_of_its_provider(provider):
    seen = []

    @subscriber("orders")
    async def ship(settings: Settings = Depends(provider)) -> None:
        seen.append(settings)

    async with TestApp(App(ship)) as tb:
        await tb.publish("orders", {"debug": True})
        await tb.settle()
    assert seen == [Settings(debug=False)]


def test_no_message_fills_a_required_setting_of_a_provider_class():
    @dataclasses.dataclass
    class Secrets:
        key: str

    @subscriber("orders")
    async def ship(secrets: Secrets = Depends(Secrets)) -> None: ...

    with pytest.raises(ExceptionGroup, match="takes key: str, which a message cannot give"):
        App(ship, broker="memory://").build()


def bound(key, kind="topic"):
    return RabbitQueue("all", exchange=Exchange("events", kind), bind=key)


@pytest.mark.parametrize(
    ("url", "source", "is_refused"),
    [
        *[("memory://", name, True) for name in ("*", "orders.*", "orders.#", "orders.>", "orders/#")],
        ("memory://", Template("orders.{tenant}"), False),
        ("memory://", "orders*", False),
        (KAFKA, Topic("logs", pattern="logs.{level}"), True),
        (KAFKA, Topic("logs", pattern=r"logs\.\d{2}"), False),
        (NATS, NatsConsumer("logs.#", stream="logs", durable="all"), True),
        (NATS, NatsConsumer("logs.{level}", stream="logs", durable="all"), True),
        (NATS, NatsConsumer("logs.*.+", stream="logs", durable="all"), False),
        (RABBIT, bound("logs.>"), True),
        (RABBIT, bound("logs.{level}"), True),
        (RABBIT, bound("logs.*", "direct"), True),
        (RABBIT, bound("logs.*.+"), False),
        (RABBIT, bound("logs.>", "fanout"), False),
    ],
)
def test_a_wildcard_that_would_be_literal_is_refused(url, source, is_refused):
    assert len(refusals(reader(source), broker=url)) == is_refused


@pytest.mark.parametrize(
    ("url", "originals", "letters"),
    [
        ("memory://", "orders", "orders.dead"),
        ("memory://", Template("orders.{tenant}"), Template("orders.{name}.dead")),
        ("memory://", Template("orders.{tenant}"), "orders.acme.dead"),
        (KAFKA, Topic("orders"), Topic("orders.dead")),
        (RABBIT, "orders", RabbitQueue("orders.dead")),
    ],
)
def test_a_reader_of_dead_letters_states_its_group(url, originals, letters):
    assert_refused("write group='shop'", reader(letters), reader(originals), broker=url)
    assert refusals(reader(letters, group="shop"), reader(originals), broker=url) == []
    assert refusals(reader(letters), broker=url) == []


def test_the_configuration_or_a_router_may_state_that_group(monkeypatch):
    async def collect(order: int) -> None: ...

    router = Router(group="archive")
    router.subscriber("orders.dead")(collect)
    assert refusals(reader(), router) == []

    @subscriber("orders.dead")
    async def bury(order: int) -> None: ...

    monkeypatch.setenv("STREAMFW_ONLY", "bury")
    assert_refused("of all groups", reader(), bury)
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__BURY__GROUP", "archive")
    assert refusals(reader(), bury) == []


def test_letters_that_can_only_be_of_other_groups_need_no_group():
    for dead_letter in (None, "failures"):
        assert refusals(reader(dead_letter=dead_letter), reader("orders.dead")) == []
    assert_refused("of all groups", reader(dead_letter="orders.dead"), reader("orders.dead"))


def test_a_queue_that_the_app_has_named_for_its_own_letters_needs_no_group():
    assert refusals(reader(dead_letter="shop.orders.dead"), reader("shop.orders.dead")) == []
    of_two_groups = [reader(group=group, dead_letter="failures") for group in ("billing", "mail")]
    assert_refused("of all groups", *of_two_groups, reader("failures"))


def test_an_app_acknowledges_what_it_tracks_and_reads():
    def refusals_of(*handlers, elsewhere=(), **options):
        tracked = Tracked(names=["orders"], acknowledged_elsewhere=elsewhere)
        return refusals(*handlers, publish_middleware=[tracked], **options)

    (text,) = refusals_of(reader())
    assert "acknowledged_elsewhere=['orders']" in text
    assert refusals_of(reader(), elsewhere=["orders"]) == []
    assert refusals_of(reader(), middleware=[Tracked()]) == []
    assert refusals_of(reader(), reader(group="billing", middleware=[Tracked()])) == []
    assert refusals_of(reader("mail")) == []
    with pytest.raises(ExceptionGroup, match="some of the tracked names"):
        refusals_of(elsewhere="orders")


def names(base, keeps=False):
    class Names(*base):
        __keep_stored_names__ = keeps
        SHOP = "shop"

    return Names.SHOP


@pytest.mark.parametrize(
    ("words", "make"),
    [
        ("'Names.SHOP.dead'", lambda name: (reader(name), {})),
        ("'shop/Names.SHOP'", lambda name: (reader(name, dead_letter=None, middleware=[Inbox()]), {})),
        ("'Names.SHOP/orders'", lambda name: (reader(group=name, middleware=[Inbox()]), {})),
        ("'Names.SHOP/orders'", lambda name: (reader(middleware=[Inbox()]), {"name": name})),
        ("scope", lambda name: (reader(group="billing", middleware=[Inbox()]), {"name": name})),
        ("scope", lambda name: (reader(middleware=[Inbox(scope=name)]), {})),
        ("the group 'Names.SHOP'", lambda name: (reader(group=name), {"broker": KAFKA})),
        ("the group 'Names.SHOP'", lambda name: (reader(), {"broker": KAFKA, "name": name})),
        ("'Names.SHOP.shop'", lambda name: (reader(name, dead_letter=None), {"broker": RABBIT})),
        ("'streamfw_Names.SHOP__orders'", lambda name: (reader(Wal("orders"), group=name), {"broker": POSTGRES})),
        ("'schedule.Names.SHOP.tick'", lambda name: (every(seconds=5, name="tick")(lambda: None), {"name": name})),
    ],
)
def test_a_member_in_a_stored_name_is_refused(words, make):
    def refusals_with(member):
        handler, options = make(member)
        if "streamfw_" in words:  # The body of a change is a row.
            handler.__annotations__["order"] = dict
        return refusals(handler, **options)

    (text,) = refusals_with(names((str, Enum)))
    assert words in text
    assert refusals_with(names((StrEnum,))) == []
    assert refusals_with(names((str, Enum), keeps=True)) == []


def test_a_member_whose_value_is_stored_is_accepted():
    member = names((str, Enum))
    assert refusals(reader(group=member), name=member) == []
    assert refusals(reader(member), broker=KAFKA) == []
    assert refusals(reader(member, dead_letter="Names.SHOP.dead")) == []


def test_a_plain_member_is_refused_as_a_scope():
    member = names((Enum,))
    assert_refused("scope", reader(middleware=[Inbox(scope=member)]))
    assert_refused("scope", reader(middleware=[Inbox()]), name=member)


def test_a_publisher_to_a_wildcard_is_refused_where_no_pattern_can_match_it():
    async def ship(order: int) -> int:
        return order

    assert_refused("no subscriber would get", publishers=[Publisher("orders.*")])
    assert_refused("no subscriber would get", subscriber("orders", publishes="paid.#")(ship))
    assert refusals(publishers=[Publisher("orders.#")], broker=RABBIT) == []
