"""Queues whose dead letter exchange belongs to the team, and not to streamfw."""

import asyncio

import kombu
import pytest

from streamfw import App, Batch, DeadLetter, Reject, Retry, subscriber
from streamfw.inbox import Inbox
from streamfw_rabbit import Exchange, RabbitQueue
from streamfw_rabbit.amqp.message_headers import DETOURS_HEADER, routes_before_detours
from tests.features.inbox.test_inbox_names import counted
from tests.helpers import eventually
from tests.releases.sql_databases import database_of

from .detours import QUEUE, declare_loop, declare_way_back

EVENTS = ["made", "refunded"]


@pytest.mark.sampled
@pytest.mark.parametrize("batch", [None, Batch(4)])
@pytest.mark.parametrize("rule", [Reject, Reject("no"), lambda error: Reject(str(error))])
async def test_a_catch_all_rejects_what_cannot_be_decoded(rabbit, rule, batch):
    with kombu.Connection(rabbit.url) as connection:
        kombu.Queue("orders", queue_arguments={"x-dead-letter-exchange": "failed"})(connection).declare()
        kombu.Queue("letters", kombu.Exchange("failed", "fanout"))(connection).declare()
    letters = []

    @subscriber(RabbitQueue("orders", declare="passive"), on_error={Exception: rule}, dead_letter=None, batch=batch)
    async def ship(order: list[int]) -> None: ...

    @subscriber(RabbitQueue("letters", declare="passive"), dead_letter=None)
    async def keep(order: str) -> None:
        letters.append(order)

    async with App(ship, keep, broker=rabbit.url).running() as app:
        for order in "abcdefghij":
            await app.publish("orders", order)
        await eventually(lambda: sorted(letters) == list("abcdefghij"))


async def booked_after(failures, url, queue, **options):
    """Two events with one id each fail in these ways, and then succeed. Afterwards, a copy of each arrives."""
    left = {event: list(failures) for event in EVENTS}
    booked = []

    @subscriber(queue, middleware=[Inbox("marks")], **options)
    async def book(event: str) -> None:
        if left[event]:
            raise left[event].pop(0)
        booked.append(event)

    async with App(book, brokers={"default": url, "marks": "memory://"}).running() as app:
        for count, event in enumerate(EVENTS * 2, 1):
            will_die = DeadLetter in left[event]
            await app.publish("events", event, key=f"payment.{event}", message_id="7")
            if will_die:
                await eventually((await app.connection().dead_letters("letters")).requeue)
            await counted(app, "acked", count)
    return booked


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["classic", "quorum"])
@pytest.mark.parametrize("way_back", [("events", "payment.again"), ("", "payments")])
@pytest.mark.parametrize("queue", [QUEUE, RabbitQueue("payments", declare="passive")])
async def test_a_detour_does_not_change_the_identity(rabbit, queue, way_back, kind):
    declare_loop(rabbit.url, way_back, kind)
    assert await booked_after([Reject] * 3, rabbit.url, queue, dead_letter=None) == EVENTS


@pytest.mark.parametrize("store", ["sqlite", "postgres"])
async def test_a_return_route_that_is_also_the_name_of_an_event(rabbit, store, request):
    declare_loop(rabbit.url, ("events", "payment.made"))
    sent = ["made 1", "refunded 1", "refunded 2", "made 2"]
    failing = {"refunded 1", "refunded 2"}
    booked = []

    @subscriber(QUEUE, dead_letter=None, transactional=True)
    async def book(event: str) -> None:
        if event in failing:
            failing.remove(event)
            raise Reject
        booked.append(event)

    brokers = {"default": rabbit.url, "db": database_of(store, request)[0]}
    async with App(book, name="shop", brokers=brokers, store="db").running() as app:
        for count, event in enumerate(sent * 2, 1):
            kind, identity = event.split()
            await app.publish("events", event, key=f"payment.{kind}", message_id=identity)
            await counted(app, "acked", count)
    assert booked == sent


async def test_a_requeue_after_a_detour_keeps_the_identity(rabbit):
    declare_loop(rabbit.url)
    with kombu.Connection(rabbit.url) as connection:
        kombu.Queue("letters")(connection).declare()
    assert await booked_after([Reject, DeadLetter], rabbit.url, QUEUE, dead_letter="letters") == EVENTS


@pytest.mark.sampled
@pytest.mark.parametrize("failures", [[Reject, Retry(after=1)], [Retry(after=1), Reject]])
async def test_a_retry_queue_and_a_detour_keep_the_identity(rabbit, failures):
    declare_way_back(rabbit.url, "events", "payment.again")
    policy = '<<"p">>, <<"^payments$">>, [{<<"dead-letter-exchange">>, <<"later">>}], 0, <<"queues">>, <<"test">>'
    rabbit.evaluate(f'ok = rabbit_policy:set(<<"{rabbit.vhost}">>, {policy})')
    queue = RabbitQueue("payments", exchange=Exchange("events", "topic"), bind="payment.*")
    assert await booked_after(failures, rabbit.url, queue, dead_letter=None) == EVENTS


async def test_a_detour_of_streamfws_own_letter_keeps_the_identity(rabbit):
    declare_loop(rabbit.url)
    assert await booked_after([DeadLetter("no")] * 2, rabbit.url, QUEUE, dead_letter="later") == EVENTS


async def test_a_letter_that_another_client_moves_back_keeps_the_identity(rabbit):
    declare_loop(rabbit.url)
    with kombu.Connection(rabbit.url) as connection:
        letters = kombu.Queue("letters")(connection)
        letters.declare()

        async def move_four_back():
            for _ in range(4):
                while (letter := letters.get(no_ack=True)) is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
                properties = {"headers": letter.headers, "message_id": "7", "content_type": "application/json"}
                kombu.Producer(connection).publish(letter.body, "payments", content_encoding="utf-8", **properties)

        moving = asyncio.create_task(move_four_back())
        booked = await booked_after([DeadLetter("no")] * 2, rabbit.url, QUEUE, dead_letter="letters")
        moving.cancel()
    assert booked == EVENTS


@pytest.mark.parametrize("value", [None, "text", [1, {}, ["a"], {"queue": "a", "reason": "", "routing-keys": []}]])
def test_malformed_headers_are_no_detour(value):
    assert routes_before_detours({"x-death": value, DETOURS_HEADER: value}) == {}
