"""One process works on a queue: beyond the server's timeout, after a lost connection, and with options that fail it."""

import asyncio

import pytest

from streamfw import App, Backoff, subscriber
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused
from streamfw_rabbit import RabbitBroker, RabbitQueue
from streamfw_rabbit.consume import lost_node
from streamfw_rabbit.consume.consumer_timeout import DeliveryAges
from streamfw_rabbit.topology.server_versions import QUORUM_TIMEOUTS
from tests.brokers.rabbit.consume.test_rabbit_order import TIMEOUT, outlast_the_timeout, shorten_the_timeout
from tests.brokers.rabbit.rabbit_broker_kit import connected, new_name, raw, version_of
from tests.helpers import eventually
from tests.services.proxy import Proxy


class Replicas:
    """Apps on one queue, whose handlers wait for `gate`. `begun` has the replica and the number of each call."""

    def __init__(self, queue, ordered_by="key"):
        self.queue = queue
        self.ordered_by = ordered_by
        self.gate = asyncio.Event()
        self.begun = []

    def app(self, replica, url, **options):
        backoff = Backoff(first=0.1, max=0.1)

        @subscriber(self.queue, ordered_by=self.ordered_by, workers=1, dead_letter=None, backoff=backoff)
        async def handle(number: int) -> None:
            self.begun.append((replica, number))
            await self.gate.wait()

        return App(handle, broker=RabbitBroker(url, **options), drain_timeout=1)

    async def publish(self, app, numbers):
        await app.publish_many(self.queue.name, numbers, key_of=lambda _: "hot")


def wait_reason(app):
    """Return the reason in the app's health that names the server's wait, if there is one."""
    reasons = [diagnosis.reason for diagnosis in app.health().states.values()]
    return next((reason for reason in reasons if "consumer_disconnected_timeout" in reason), None)


async def declare_as_others(server, name, kind, **arguments):
    async with raw(server) as other:
        await other.declare(name, queue_type=kind, **arguments)


@pytest.mark.parametrize(
    ("declare", "kind", "ordered_by"),
    [
        ("declare", "quorum", "key"),
        pytest.param("declare", "quorum", None, marks=pytest.mark.repetition),
        pytest.param("passive", "quorum", "key", marks=pytest.mark.repetition),
        pytest.param("off", "quorum", "key", marks=pytest.mark.repetition),
        pytest.param("passive", "classic", "key", marks=pytest.mark.repetition),
    ],
)
async def test_fetched_messages_wait_beyond_the_servers_timeout(own_rabbit, declare, kind, ordered_by):
    """The subscriber does not say that a queue is a classic one, which refuses the argument that lifts the timeout."""
    server = own_rabbit.facts
    shorten_the_timeout(server)
    replicas = Replicas(RabbitQueue(new_name(), single_active=True, declare=declare), ordered_by)
    if declare != "declare":
        await declare_as_others(server, replicas.queue.name, kind, single_active_consumer=True)

    active = replicas.app("active", server.url, consumer_timeout=TIMEOUT)
    standby = replicas.app("standby", server.url, consumer_timeout=TIMEOUT)
    async with active.running(), standby.running():
        for numbers in (range(10), range(10, 20)):
            await replicas.publish(active, numbers)
            await outlast_the_timeout(server)
        replicas.gate.set()
        await eventually(lambda: len(replicas.begun) >= 20)
    assert replicas.begun == [("active", number) for number in range(20)]


@pytest.mark.parametrize(
    ("declare", "stated", "kind"),
    [
        ("declare", "classic", "classic"),
        pytest.param("passive", "classic", "classic", marks=pytest.mark.repetition),
        pytest.param("passive", "quorum", "classic", marks=pytest.mark.repetition),
        pytest.param("passive", "classic", "quorum", marks=pytest.mark.repetition),
    ],
)
async def test_no_type_of_queue_gets_the_timeout_or_its_warning(own_rabbit, caplog, declare, stated, kind):
    server = own_rabbit.facts
    shorten_the_timeout(server)
    replicas = Replicas(RabbitQueue(new_name(), type=stated, single_active=True, declare=declare))
    if declare != "declare":
        await declare_as_others(server, replicas.queue.name, kind, single_active_consumer=True)

    active = replicas.app("active", server.url, consumer_timeout=TIMEOUT)
    async with active.running(), replicas.app("standby", server.url, consumer_timeout=TIMEOUT).running():
        await replicas.publish(active, range(3))
        await outlast_the_timeout(server)
        replicas.gate.set()
        await eventually(lambda: len(replicas.begun) >= 3)
    assert replicas.begun == [("active", number) for number in range(3)]
    assert "is not settled" not in caplog.text


@pytest.mark.repetition
async def test_without_heartbeats_the_servers_timeout_frees_the_messages(own_rabbit):
    """Nothing else would take them from a frozen process."""
    server = own_rabbit.facts
    shorten_the_timeout(server)
    replicas = Replicas(RabbitQueue(new_name()))
    frozen = replicas.app("frozen", server.url, heartbeat=0)
    async with frozen.running(), replicas.app("standby", server.url).running():
        await replicas.publish(frozen, [0])
        await eventually(lambda: replicas.begun)
        await outlast_the_timeout(server)
        await eventually(lambda: ("standby", 0) in replicas.begun)
        replicas.gate.set()


@pytest.mark.repetition
async def test_an_unordered_queue_keeps_a_timeout_that_its_arguments_set(own_rabbit):
    server = own_rabbit.facts
    async with connected(server) as connection:
        if version_of(connection) < QUORUM_TIMEOUTS:
            pytest.skip("before 4.3, parking keeps every timeout from applying")
    queue = RabbitQueue(new_name(), single_active=True, arguments={"x-consumer-timeout": 1000})
    replicas = Replicas(queue, ordered_by=None)
    hanging = replicas.app("hanging", server.url)
    async with hanging.running(), replicas.app("standby", server.url).running():
        await replicas.publish(hanging, [0])
        await eventually(lambda: ("standby", 0) in replicas.begun)
        replicas.gate.set()


@pytest.mark.parametrize(
    ("stays", "ordered", "text"),
    [
        (False, True, "longer than consumer_timeout, 100 s. On a quorum queue, that breaks the order"),
        (False, False, "again if one takes longer than consumer_timeout, 100 s\n"),
        (True, True, None),
        (True, False, None),
    ],
)
def test_the_warning_of_an_overdue_delivery_names_the_order(caplog, stays, ordered, text):
    timeout = DeliveryAges("orders", 100.0, is_exempt=stays, is_ordered=ordered)
    timeout.check(0.0, oldest_tag=1, last_tag=1)
    timeout.check(50.0, oldest_tag=1, last_tag=1)
    if text is None:  # the server will not take it back
        assert not caplog.text
    else:
        assert text in caplog.text


async def test_a_process_that_gets_nothing_after_a_lost_connection_names_the_servers_wait(rabbit, monkeypatch, caplog):
    """A standby that hangs looks like that wait. The test of the cluster has the real one."""
    monkeypatch.setattr(lost_node, "QUORUM_TIMEOUTS", (3, 10))
    monkeypatch.setattr(lost_node, "_POLL_SECONDS", 0.05)
    monkeypatch.setattr(lost_node, "_DEFAULT_WAIT_MS", 3_600_000)
    replicas = Replicas(RabbitQueue(new_name(), prefetch=2))
    async with Proxy.to_tcp(rabbit.host, rabbit.port) as proxy:
        old = replicas.app("old", rabbit.at(proxy.host, proxy.port).url)
        new = replicas.app("new", rabbit.url)
        async with old.running(), new.running():
            await replicas.publish(new, range(10))
            await eventually(lambda: replicas.begun)
            proxy.cut()
            await eventually(lambda: ("new", 0) in replicas.begun)
            await eventually(lambda: wait_reason(old) and old.health().ok)
            assert wait_reason(new) is None

            replicas.gate.set()
            await eventually(lambda: wait_reason(old) is None)
    assert caplog.text.count("consumer_disconnected_timeout") == 1


async def test_a_lost_connection_of_an_empty_queue_needs_no_explanation(rabbit, monkeypatch, caplog):
    monkeypatch.setattr(lost_node, "QUORUM_TIMEOUTS", (3, 10))
    monkeypatch.setattr(lost_node, "_POLL_SECONDS", 0.01)
    replicas = Replicas(RabbitQueue(new_name()))
    looks = []
    count_ready = lost_node.LostNodeWatch._count_ready

    async def counted(watch, default):
        looks.append(await count_ready(watch, default))
        return looks[-1]

    monkeypatch.setattr(lost_node.LostNodeWatch, "_count_ready", counted)
    async with Proxy.to_tcp(rabbit.host, rabbit.port) as proxy:
        app = replicas.app("only", rabbit.at(proxy.host, proxy.port).url)
        async with app.running():
            proxy.cut()
            await eventually(lambda: len(looks) > 2)
            assert wait_reason(app) is None
    assert "consumer_disconnected_timeout" not in caplog.text


@pytest.mark.parametrize(
    ("retry_type", "ordered_by", "warns"), [("all", "key", True), ("disabled", "key", False), ("all", None, False)]
)
async def test_delayed_retries_on_an_ordered_queue_get_a_warning(rabbit, caplog, retry_type, ordered_by, warns):
    """If others have declared it."""
    name = new_name()
    await declare_as_others(rabbit, name, "quorum", single_active_consumer=True)
    arguments = {"x-delayed-retry-type": retry_type, "x-delayed-retry-min": 1000}
    queue = RabbitQueue(name, single_active=True, arguments=arguments, declare="passive")
    async with Replicas(queue, ordered_by).app("only", rabbit.url).running():
        assert caplog.text.count("x-delayed-retry-type breaks the order") == warns


@pytest.mark.parametrize(
    ("options", "ordered_by", "refusal"),
    [
        ({"exclusive_consumer": True}, None, "ignores exclusive_consumer=True.*delete exclusive_consumer=True"),
        ({"arguments": {"x-delayed-retry-type": "all"}}, "key", "breaks the order.*declare='passive'"),
    ],
)
async def test_options_that_break_their_promise_are_refused(rabbit, other, options, ordered_by, refusal):
    name = new_name()
    subscription = Subscription(name, "shop", source=RabbitQueue(name, **options), ordered_by=ordered_by)
    async with connected(rabbit) as connection:
        for step in (connection.check_subscription, connection.open):
            with pytest.raises(BrokerRefused, match=refusal):
                await step(subscription)
    assert not await other.exists(name)


@pytest.mark.parametrize(
    ("options", "ordered_by"), [({"type": "classic"}, None), ({"single_active": True}, None), ({}, "key")]
)
async def test_an_exclusive_consumer_that_is_the_only_one_starts(rabbit, caplog, options, ordered_by):
    queue = RabbitQueue(new_name(), exclusive_consumer=True, **options)
    async with Replicas(queue, ordered_by).app("only", rabbit.url).running():
        assert "exclusive_consumer" not in caplog.text
