"""Dead letters, rejections, content types and names on a topology that others have declared."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from streamfw import App, Batch, DeadLetter, Drop, Message, Outcome, Reject, Retry, discarding, subscriber
from streamfw.cli.publish import publish
from streamfw.jobs import Jobs
from streamfw.message import ERROR
from streamfw_rabbit import Exchange, MemoryOffsets, RabbitBroker, RabbitQueue, RoutingKey, Stream
from streamfw_rabbit.amqp.message_headers import KEY_HEADER
from streamfw_rabbit.errors import NotFound, TopologyMismatch
from streamfw_rabbit.settings import HIGH_DELIVERY_LIMIT
from streamfw_rabbit.topology.retry_queues import matches_a_rung
from tests.brokers.rabbit.rabbit_broker_kit import Raw, connected, version_of
from tests.helpers import eventually, pumps_of
from tests.services.rabbit import Rabbit

ROUTING_KEY = "x-dead-letter-routing-key"


async def declare(other: Raw, kind: str, key: str, binding: Any = None, queue: str = "quorum", **more: Any) -> None:
    """`events` leads to `orders`, whose dead letter exchange `failed` leads to `letters`."""
    channel = await other.channel()
    await channel.exchange_declare("events", exchange_type="topic")
    await channel.exchange_declare("failed", exchange_type=kind)
    if queue != "stream":
        more = {"dead_letter_exchange": "failed", **more}
    await other.declare("orders", queue_type=queue, **more)
    await other.declare("letters", delivery_limit=HIGH_DELIVERY_LIMIT)
    await channel.queue_bind("orders", "events", "order.*")
    await channel.queue_bind("letters", "failed", key, arguments=binding)


def app_of(rabbit: Rabbit, handler: Any, **options: Any) -> App:
    """It has no watchdog, which would warn on a busy machine."""
    return App(
        handler, name="shop", broker=RabbitBroker(rabbit.url, **{"declare": "passive", **options}), watchdog=None
    )


async def letter_of(other: Raw) -> Any:
    return await eventually(lambda: other.get("letters"))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "key", "binding", "stated", "queue"),
    [
        ("direct", "order.new", None, None, "classic"),
        ("direct", "dead", None, "dead", "quorum"),
        ("headers", "", {"version": 2}, None, "quorum"),
        pytest.param("direct", "failed", None, None, "quorum", marks=pytest.mark.repetition),
        pytest.param("direct", "", None, "", "classic", marks=pytest.mark.repetition),
        pytest.param("topic", "order.#", None, None, "quorum", marks=pytest.mark.repetition),
        pytest.param("fanout", "", None, None, "quorum", marks=pytest.mark.repetition),
        pytest.param("direct", "order.new", None, None, "stream", marks=pytest.mark.repetition),
    ],
)
async def test_a_letter_reaches_the_queue_behind_any_exchange(
    rabbit: Rabbit, other: Raw, kind: str, key: str, binding: Any, stated: str | None, queue: Any
) -> None:
    await declare(other, kind, key, binding, queue)
    source: Any = RabbitQueue("orders", type=queue, arguments={} if stated is None else {ROUTING_KEY: stated})
    if queue == "stream":
        source = Stream("orders", offset="first", store=MemoryOffsets())
    handled = []

    @subscriber(source, dead_letter="failed", attempts=1)
    async def ship(number: int) -> None:
        handled.append(1 // number)

    async with app_of(rabbit, ship).running():
        await other.publish("events", "order.new", b"0", {"version": 2}, content_encoding="utf-8", message_type="new")
        await other.publish("events", "order.new", b"1")
        properties = (await letter_of(other)).header.properties
        await eventually(lambda: handled)
    assert (properties.headers["version"], properties.content_encoding, properties.message_type) == (2, "utf-8", "new")
    assert "ZeroDivisionError" in properties.headers[ERROR]


@pytest.mark.parametrize("exchange", ["failed", "events"])
async def test_a_letter_without_a_route_names_the_remedy_and_never_returns_to_its_queue(
    rabbit: Rabbit, other: Raw, exchange: str, caplog: pytest.LogCaptureFixture
) -> None:
    await declare(other, "direct", "unknown")
    handled = []

    @subscriber(RabbitQueue("orders"), dead_letter=exchange)
    async def ship(number: int) -> Outcome:
        handled.append(number)
        return DeadLetter("no")

    app = app_of(rabbit, ship)
    async with app.running():
        await other.publish("events", "order.new", b"0")
        await eventually(lambda: ROUTING_KEY in caplog.text and ROUTING_KEY in repr(app.health()))
        await (await other.channel()).queue_bind("letters", exchange, exchange)
        await letter_of(other)
    assert handled == [0]


@pytest.mark.parametrize(
    ("exchange", "headers", "runs"),
    [("", {}, 2), ("failed", {KEY_HEADER: "orders"}, 1)],
    ids=["other exchange", "with a key"],
)
async def test_a_letter_does_not_circle_through_an_exchange_that_also_feeds_its_queue(
    rabbit: Rabbit, other: Raw, exchange: str, headers: dict[str, str], runs: int, caplog: pytest.LogCaptureFixture
) -> None:
    await declare(other, "direct", "unknown")
    await (await other.channel()).queue_bind("orders", "failed", "orders")
    handled = []

    @subscriber(RabbitQueue("orders"), dead_letter="failed")
    async def ship(number: int) -> Outcome:
        handled.append(number)
        return DeadLetter("no")

    async with app_of(rabbit, ship).running():
        await other.publish(exchange, "orders", b"0", headers)
        await eventually(lambda: ROUTING_KEY in caplog.text or len(handled) > runs)
        assert len(handled) == runs
        await (await other.channel()).queue_bind("letters", "failed", "failed")
        await letter_of(other)


@pytest.mark.parametrize("stated", [None, "dead"])
async def test_the_letter_of_a_discard_takes_the_same_way(rabbit: Rabbit, other: Raw, stated: str | None) -> None:
    await declare(other, "direct", stated or "order.new")

    @subscriber(RabbitQueue("orders", arguments={ROUTING_KEY: stated} if stated else {}), dead_letter="failed")
    async def ship(number: int) -> None: ...

    subscription = app_of(rabbit, ship).build().subscribers[0].subscription
    await other.publish("events", "order.new", b"0", {"version": 2}, message_id="stuck", content_encoding="utf-8")
    await other.left("orders", 1)
    async with connected(rabbit) as connection:
        assert (await discarding.discard(connection, subscription, "stuck", dead_letter=True)).count == 1
    properties = (await letter_of(other)).header.properties
    assert (properties.headers["version"], properties.content_encoding) == (2, "utf-8")


async def test_an_existing_queue_without_a_place_for_letters_gets_advice(rabbit: Rabbit, other: Raw) -> None:
    await other.declare("orders")

    @subscriber(RabbitQueue("orders"))
    async def ship(number: int) -> None: ...

    with pytest.raises(NotFound, match="as dead_letter=, or None"):
        async with app_of(rabbit, ship).running():
            pass


async def test_a_letter_that_another_client_publishes_again_has_its_new_routing_key(rabbit: Rabbit, other: Raw) -> None:
    await declare(other, "direct", "order.new")
    keys = []

    @subscriber(RabbitQueue("orders"), dead_letter="failed")
    async def ship(number: int, key: RoutingKey) -> Outcome | None:
        keys.append(key)
        return DeadLetter("no") if len(keys) == 1 else None

    async with app_of(rabbit, ship).running():
        await other.publish("events", "order.new", b"0")
        await other.publish("events", "order.mended", b"0", (await letter_of(other)).header.properties.headers)
        await eventually(lambda: len(keys) == 2)
    assert keys == ["order.new", "order.mended"]


@pytest.mark.parametrize("outcome", [DeadLetter, Reject])
async def test_a_requeued_letter_keeps_its_routing_key(rabbit: Rabbit, other: Raw, outcome: type[Outcome]) -> None:
    await declare(other, "direct", "order.new")
    keys = []

    @subscriber(RabbitQueue("orders"), dead_letter="failed")
    async def ship(number: int, key: RoutingKey) -> None:
        keys.append(key)
        raise outcome

    async with app_of(rabbit, ship).running(), connected(rabbit) as connection:
        await other.publish("events", "order.new", b"0")
        await other.left("letters", 1)
        assert await (await connection.dead_letters("letters")).requeue() == 1
        await eventually(lambda: len(keys) == 2)
        await other.left("letters", 1)
    assert keys == ["order.new"] * 2


@pytest.mark.parametrize(
    "options",
    [
        {"workers": 4},
        {"batch": Batch(4)},
        pytest.param({"workers": 4, "ordered_by": "key"}, marks=pytest.mark.repetition),
    ],
    ids=["single", "batch", "ordered"],
)
async def test_a_rejection_follows_a_policy_and_needs_only_the_right_to_read(
    rabbit: Rabbit, other: Raw, options: dict[str, Any]
) -> None:
    await declare(other, "direct", "dead")
    await other.delete("orders")  # a new queue has the policy from its first message on
    policy = '[{<<"dead-letter-exchange">>, <<"failed">>}, {<<"dead-letter-routing-key">>, <<"dead">>}]'
    rabbit.evaluate(
        f'ok = rabbit_policy:set(<<"{rabbit.vhost}">>, <<"p">>, <<"^orders$">>, {policy}, 0, <<"queues">>, <<"test">>)'
    )
    await other.declare("orders", single_active_consumer=True)
    for number in range(30):
        await other.publish("", "orders", b"%d" % number)
    rabbit.permit(configure="^$", write="^$", read="^orders$")
    handled = []

    async def one(number: int) -> Outcome | None:
        await asyncio.sleep(0.001 * (number % 4))  # so that they end in another order
        handled.append(number)
        return (Reject(), Drop(), None)[number % 3]

    async def many(numbers: list[int]) -> list[Outcome | None]:
        return [await one(number) for number in numbers]

    source = RabbitQueue("orders", single_active=True)
    handler = subscriber(source, dead_letter=None, **options)(many if "batch" in options else one)
    app = app_of(rabbit, handler, declare="off")
    async with app.running():
        await eventually(lambda: len(handled) == 30)
    rabbit.permit()
    await other.left("letters", 10)
    assert sorted([int((await letter_of(other)).body) for _ in range(10)]) == list(range(0, 30, 3))
    assert sorted(handled) == list(range(30))
    assert await other.depth("orders") == 0


async def test_a_rejection_of_a_message_that_has_waited_beyond_the_consumer_timeout(rabbit: Rabbit, other: Raw) -> None:
    await declare(other, "fanout", "", single_active_consumer=True)
    go_on, handled = asyncio.Event(), []

    @subscriber(RabbitQueue("orders", single_active=True), dead_letter=None, attempts=1)
    async def ship(number: int) -> Outcome | None:
        await go_on.wait()
        handled.append(number)
        return Reject() if number == 1 else None

    for number in range(3):
        await other.publish("", "orders", b"%d" % number)
    app = app_of(rabbit, ship, consumer_timeout=0.4)
    async with app.running():
        if version_of(app.connection()) < (4, 3):
            await eventually(lambda: pumps_of(app)[0].source._state.unsettled._parking is not None)
        go_on.set()
        assert (await letter_of(other)).body == b"1"
        await eventually(lambda: len(handled) == 3)
    assert handled == [0, 1, 2]
    assert await other.depth("orders") == 0


@pytest.mark.parametrize(("queue", "pause"), [("quorum", 1), pytest.param("classic", 5, marks=pytest.mark.repetition)])
async def test_a_rejection_after_retry_queues_is_routed_by_its_first_key(
    rabbit: Rabbit, other: Raw, queue: Any, pause: int
) -> None:
    await declare(other, "direct", "order.new")
    policy = '[{<<"dead-letter-exchange">>, <<"failed">>}]'
    rabbit.evaluate(
        f'ok = rabbit_policy:set(<<"{rabbit.vhost}">>, <<"p">>, <<"^ours$">>, {policy}, 0, <<"queues">>, <<"test">>)'
    )
    attempts = []

    @subscriber(RabbitQueue("ours", type=queue, exchange="events", bind="order.*"), dead_letter=None)
    async def ship(number: int, message: Message) -> Outcome:
        attempts.append(message.attempt)
        return Retry(after=pause) if message.attempt < 3 else Reject()

    async with app_of(rabbit, ship, declare="declare").running():
        await other.publish("events", "order.new", b"1")
        assert (await letter_of(other)).body == b"1"
    assert attempts == [1, 2, 3]


@pytest.mark.parametrize(
    ("key", "seconds", "misleads"),
    [("order.1", 1, False), ("order.1", 2**21, True), ("a." * 22 + "0", 1, True), ("a." * 22 + "b", 2**22, False)],
)
def test_a_key_that_a_retry_queue_would_take_for_a_pause(key: str, seconds: int, misleads: bool) -> None:
    assert matches_a_rung(key, seconds) is misleads


async def test_a_rejection_that_the_server_might_delete_stays_in_its_queue(rabbit: Rabbit, other: Raw) -> None:
    await declare(other, "direct", "order.new")
    handled = []

    async def ship(number: int) -> Outcome | None:
        handled.append(number)
        return None if number else Reject()

    @subscriber(RabbitQueue("orders"), dead_letter="failed")
    async def mended(number: int) -> Outcome:
        return Reject()

    app = app_of(rabbit, subscriber(RabbitQueue("orders"), dead_letter=None)(ship))
    async with app.running(), connected(rabbit) as connection:
        await other.publish("events", "order.new", b"0")
        await other.left("letters", 1)
        assert await (await connection.dead_letters("letters")).requeue() == 1
        await other.publish("events", "order.new", b"1")
        await eventually(lambda: 1 in handled and handled.count(0) == 2)
        await eventually(lambda: "as dead_letter=" in repr(app.health()))
    async with app_of(rabbit, mended).running():
        assert (await letter_of(other)).body == b"0"


@pytest.mark.parametrize("options", [{}, pytest.param({"workers": 4}, marks=pytest.mark.repetition)])
async def test_later_messages_pass_letters_without_a_route(rabbit: Rabbit, other: Raw, options: dict[str, Any]) -> None:
    await declare(other, "direct", "unknown")
    handled = []

    @subscriber(RabbitQueue("orders"), dead_letter="failed", **options)
    async def ship(number: int) -> Outcome | None:
        handled.append(number)
        return DeadLetter("no") if number < 5 else None

    for number in range(20):
        await other.publish("events", "order.new", b"%d" % number)
    async with app_of(rabbit, ship).running():
        await eventually(lambda: len(handled) == 20)
        await (await other.channel()).queue_bind("letters", "failed", "failed")
        await other.left("letters", 5)
    assert sorted(handled) == list(range(20))


async def test_a_mismatch_speaks_only_of_the_part_that_differs(rabbit: Rabbit, other: Raw) -> None:
    await (await other.channel()).exchange_declare("events", exchange_type="topic", durable=True)

    @subscriber(RabbitQueue("orders", exchange=Exchange("events", "fanout")))
    async def ship(number: int) -> None: ...

    with pytest.raises(TopologyMismatch, match="That exchange was not changed"):
        async with app_of(rabbit, ship, declare="declare").running():
            pass
    assert await other.exists("orders.dead")


async def test_a_rejected_job_runs_again_after_a_requeue(rabbit: Rabbit, other: Raw, tmp_path: Path) -> None:
    handled = []

    @subscriber("reports")
    async def report(number: int) -> Outcome | None:
        handled.append(number)
        return Reject() if len(handled) == 1 else None

    brokers = {"default": rabbit.url, "db": f"sqlite:///{tmp_path}/jobs.db"}
    app = App(report, name="shop", brokers=brokers, store="db", components=[Jobs("reports")])
    async with app.running(), connected(rabbit) as connection:
        await app.publish("reports", 1)
        await other.left("reports.dead", 1)
        assert await (await connection.dead_letters("reports.dead")).requeue() == 1
        await eventually(lambda: len(handled) == 2)


async def test_a_temporary_queue_keeps_what_it_rejects(rabbit: Rabbit, other: Raw) -> None:
    @subscriber(RabbitQueue("screens", type="classic", exclusive=True))
    async def show(number: int) -> Outcome:
        return Reject()

    async with app_of(rabbit, show, declare="declare").running():
        await other.publish("", "screens", b"1")
        await eventually(lambda: other.exists("screens.dead"))
        await other.left("screens.dead", 1)


@pytest.mark.parametrize("option", [False, True])
async def test_json_has_a_content_type_on_request(rabbit: Rabbit, other: Raw, option: bool) -> None:
    await other.declare("letters")
    app = App(broker=f"{rabbit.url}?json_content_type={str(option).lower()}")
    async with app.running():
        await app.publish("letters", {"id": 1})
        await app.publish_many("letters", ["text", b"bytes"], key="1")
        await app.publish("letters", {"id": 1}, headers={"content-type": "application/order+json"})
    types = [(await letter_of(other)).header.properties.content_type or None for _ in range(4)]
    json = "application/json" if option else None
    assert types == [json, json, None, "application/order+json"]


async def test_the_command_gives_only_json_a_content_type(rabbit: Rabbit, other: Raw) -> None:
    await other.declare("letters")
    for body, expected in (('{"id": 1}', "application/json"), ("text", None)):
        await asyncio.to_thread(publish, "letters", body, f"{rabbit.url}?json_content_type=true")
        assert ((await letter_of(other)).header.properties.content_type or None) == expected
