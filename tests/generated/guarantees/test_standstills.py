"""A process whose handlers cannot finish says so, and one whose handlers cannot begin lets the others work."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from streamfw import App, Backoff, Message, subscriber
from streamfw.codec import JsonCodec
from streamfw.engine.health import blocked_messages
from streamfw.engine.runtime import fetcher, start_failure_breaker
from streamfw.engine.runtime.handler_transaction import TransactionLayer
from streamfw.errors import Blocked, BrokerUnavailable, CodecUnavailable
from streamfw_rabbit import RabbitQueue
from tests.helpers import eventually, pumps_of

from .cell import cells
from .forms import FORMS, LONG_SECONDS

_BROKERS = ["memory", "sqlite_lease", "postgres_lease", "mysql_lease", "redis", "nats", "kafka_plain", "rabbit_quorum"]
_DATABASES = ["sqlite_lease", "postgres_lease", "postgres_advisory", "mysql_lease"]
_QUEUES = [f"{form}-{order}" for form in _DATABASES for order in ("none", "key")]
_QUEUES += ["postgres_rowlock-none", "mysql_rowlock-none"]


@pytest.fixture
def make(cell_name, site):
    def make(handler, **options):
        name, _, order = cell_name.partition("-")
        form = FORMS[name]
        marked = subscriber(
            form.source(site, site.name, LONG_SECONDS), ordered_by=None if order == "none" else order, **options
        )
        return App(marked(handler), name=site.name, brokers=form.brokers(site))

    return make


def state_of(app):
    return app.snapshot().subscribers[0].diagnosis


@pytest.mark.slow
@cells("memory-none sqlite_lease-key", among=[f"{form}-{order}" for form in _BROKERS for order in ("none", "key")])
@pytest.mark.parametrize("pause", [0.05, 600])
async def test_handlers_that_cannot_publish_are_blocked(make, site, pause, monkeypatch):
    monkeypatch.setattr(blocked_messages, "BLOCKED_AFTER_SECONDS", 0.1)
    is_full = True

    async def ship(order: int) -> None:
        if is_full:
            raise Blocked("the queue of parcels is full")

    def failing_readings():
        """The first retry after `LASTS` counts as healthy once it is due, which may be between two readings."""
        readings = state_of(app), app.health()
        return None if any(one.ok for one in readings) else readings

    async with make(ship, backoff=Backoff(first=pause, max=pause)).running() as app:
        await app.publish(site.name, 1, key="a")
        state, health = await eventually(failing_readings)
        assert (state.state, health.ok, health.is_alive) == ("blocked", False, True)
        assert "the queue of parcels is full" in state.reason
        is_full = False
        await app.publish(site.name, 2, key="b")
        await eventually(lambda: app.health().ok and (state_of(app).state == "blocked") == (pause == 600))


@pytest.mark.parametrize("is_long", [False, True])
async def test_a_slow_handler_is_healthy_after_an_outage(is_long, monkeypatch):
    monkeypatch.setattr(blocked_messages, "BLOCKED_AFTER_SECONDS", 0.1)
    if is_long:
        monkeypatch.setattr(blocked_messages, "PUBLISHES_WITHIN", 0.1)
        monkeypatch.setattr(blocked_messages, "_REDELIVERY_SECONDS", 0.1)
    errors, states = [Blocked("full") for _ in range(8 if is_long else 1)], []

    @subscriber("films", backoff=Backoff(first=0.05, max=0.05))
    async def render(film: int) -> None:
        if errors:
            raise errors.pop()
        await asyncio.sleep(0.3)
        states.append(state_of(app))

    async with App(render, broker="memory://").running() as app:
        await app.publish("films", 1)
        await eventually(lambda: states)
    assert states[0].ok and states[0].state != "blocked"


@pytest.mark.slow
@cells("nats-none", among=["nats-none", "redis-none"])
async def test_only_a_database_gets_messages_back(site, cell_name, tmp_path, monkeypatch):
    monkeypatch.setattr(start_failure_breaker, "TRIP_AFTER_SECONDS", 0)
    monkeypatch.setattr(start_failure_breaker, "COOLDOWN_SECONDS", 0.1)
    monkeypatch.setattr(fetcher, "TICK_SECONDS", 0.05)
    form = FORMS[cell_name.partition("-")[0]]

    def refuse(self, run):
        raise BrokerUnavailable("too many connections")

    @subscriber(form.source(site, site.name, LONG_SECONDS), transactional=True)
    async def ship(order: int) -> None: ...

    monkeypatch.setattr(TransactionLayer, "_new_transaction", refuse)
    brokers = {**form.brokers(site), "db": f"sqlite:///{tmp_path}/store.db"}
    async with App(ship, name=site.name, brokers=brokers, store="db").running() as app:
        await app.publish(site.name, 1)
        await eventually(lambda: app.snapshot().subscribers[0].counters["released"] >= 4)
        assert app.snapshot().subscribers[0].counters["fetched"] == 1


@pytest.mark.rabbit
async def test_another_publish_does_not_hide_a_full_queue(rabbit, monkeypatch):
    monkeypatch.setattr(blocked_messages, "BLOCKED_AFTER_SECONDS", 0.1)

    @subscriber(RabbitQueue("parcels", type="classic", max_length=1, overflow="reject-publish"))
    async def pack(order: int) -> None: ...

    @subscriber("orders", workers=20, backoff=Backoff(first=600, max=600))
    async def ship(order: int) -> None:
        await app.publish("parcels", order)

    @subscriber("mails")
    async def mail(order: int) -> None: ...

    async with App(ship, pack, mail, name="default", broker=rabbit.url).running() as app:
        await app.pause(pack)
        await app.publish("parcels", 0)
        await app.publish_many("orders", range(20))
        await eventually(lambda: "20 messages cannot finish" in state_of(app).reason)
        await app.publish("mails", 1)
        assert (state_of(app).state, app.health().ok, app.health().is_alive) == ("blocked", False, True)

        await app.resume(pack)
        await eventually(lambda: app.snapshot().subscribers[1].counters["acked"])
        await app.publish("parcels", 0)
        assert (state_of(app).state, app.health().ok) == ("retrying", True)


@cells("memory-none sqlite_lease-key", among=[f"{form}-{order}" for form in _BROKERS for order in ("none", "key")])
@pytest.mark.parametrize("method", ["publish", "publish_many"])
async def test_only_a_later_publish_to_that_name_restores_health(make, site, method, monkeypatch):
    monkeypatch.setattr(blocked_messages, "BLOCKED_AFTER_SECONDS", 0.1)
    confirms = asyncio.Event()

    async def ship(order: int) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(app.publish("parcels", b"refused"))

    async def answer(messages):
        name = messages[0].name
        if name not in ("parcels", "mails"):
            return await publish(messages)
        if messages[0].body == b"refused":
            return [Blocked("full", name=name)]
        await confirms.wait()
        return [None]

    async with make(ship, backoff=Backoff(first=600, max=600)).running() as app:
        publish = app.connection().publish
        monkeypatch.setattr(app.connection(), "publish", answer)
        send = getattr(app, method)
        earlier = asyncio.create_task(send("parcels", [1]))
        await app.publish(site.name, 1, key="a")
        await eventually(lambda: not state_of(app).ok and "full" in state_of(app).reason)
        confirms.set()
        await earlier
        await send("mails", [1])
        assert not app.health().ok
        await send("parcels", [1])
        assert app.health().ok


class LacksOneSchema(JsonCodec):
    def decoder(self, kind):
        def decode(body):
            if body == b"-1":
                raise CodecUnavailable("the registry lacks this schema")
            return int(body)

        return decode


@pytest.mark.slow
@cells("sqlite_lease-none postgres_lease-key", among=_QUEUES)
@pytest.mark.parametrize("transactional", [False, True])
async def test_a_message_without_its_codec_keeps_no_others_out(make, site, transactional, monkeypatch, caplog):
    monkeypatch.setattr(start_failure_breaker, "TRIP_AFTER_SECONDS", 0)
    monkeypatch.setattr(start_failure_breaker, "COOLDOWN_SECONDS", 0.1)
    monkeypatch.setattr(fetcher, "TICK_SECONDS", 0.05)
    handled = []

    async def ship(order: int) -> None:
        handled.append(order)

    async with make(ship, codec=LacksOneSchema(), transactional=transactional, workers=4).running() as app:
        await app.publish(site.name, -1, key="a")
        await eventually(lambda: pumps_of(app)[0].counters.released >= 2)
        await app.publish_many(site.name, range(20), key_of=str)
        await eventually(lambda: len(handled) == 20)
    assert "no handler could begin" not in caplog.text


@pytest.mark.sampled
@pytest.mark.slow
@cells("sqlite_lease-key postgres_lease-none postgres_lease-key", among=_QUEUES)
@pytest.mark.parametrize("is_alone", [False, True])
async def test_a_process_without_transactions_gives_its_messages_back(make, site, cell_name, is_alone, monkeypatch):
    monkeypatch.setattr(start_failure_breaker, "TRIP_AFTER_SECONDS", 0.3)
    monkeypatch.setattr(start_failure_breaker, "COOLDOWN_SECONDS", 1.5)
    monkeypatch.setattr(fetcher, "TICK_SECONDS", 0.1)
    handled, begin = [], TransactionLayer._new_transaction

    def refuse(self, run):
        if ".ill" in self._where or self._where.startswith("ill"):
            raise BrokerUnavailable("too many connections")
        return begin(self, run)

    async def ill(order: int, message: Message) -> None:
        handled.append((order, message.attempt))

    async def well(order: int, message: Message) -> None:
        handled.append((order, message.attempt))

    monkeypatch.setattr(TransactionLayer, "_new_transaction", refuse)
    async with AsyncExitStack() as stack:
        app = await stack.enter_async_context(make(ill, transactional=True, workers=4).running())
        for order in range(40):
            await app.publish(site.name, order, key=str(order % 8))
        (pump,) = pumps_of(app)
        await eventually(lambda: pump.counters.fetched and not pump.in_flight)
        assert "too many connections" in state_of(app).reason
        if is_alone:
            await eventually(lambda: pump.in_flight == 1)
            monkeypatch.setattr(TransactionLayer, "_new_transaction", begin)
        else:
            await stack.enter_async_context(make(well, transactional=True).running())
        await eventually(lambda: len(handled) == 40)
        if is_alone:
            await eventually(lambda: app.health().ok and not pump.budget.is_probing)
    assert sorted(handled) == [(order, 1) for order in range(40)]
    if cell_name.endswith("key"):
        assert sorted(handled, key=lambda one: one[0] % 8) == sorted(handled, key=lambda one: (one[0] % 8, one))


@pytest.mark.slow
@cells("sqlite_lease-none postgres_lease-key", among=_QUEUES)
async def test_a_process_without_its_codec_gives_its_messages_back(make, site, monkeypatch):
    monkeypatch.setattr(start_failure_breaker, "TRIP_AFTER_SECONDS", 0)
    monkeypatch.setattr(start_failure_breaker, "COOLDOWN_SECONDS", 600)
    monkeypatch.setattr(fetcher, "TICK_SECONDS", 0.05)
    attempts = []

    async def ship(order: int, message: Message) -> None:
        attempts.append(message.attempt)

    async def never_called(order: int) -> None: ...

    async with make(never_called, codec=LacksOneSchema()).running() as ill:
        await ill.publish(site.name, -1, key="a")
        (pump,) = pumps_of(ill)
        await eventually(lambda: pump.counters.released and not pump.in_flight)
        assert "the registry lacks this schema" in state_of(ill).reason
        async with make(ship).running():
            await eventually(lambda: attempts)
    assert attempts == [1]
