"""A name that looks like a pattern is refused, or gets a warning, where it is literal."""

import pytest

from streamfw import App, cron, subscriber
from streamfw.broker import Broker
from streamfw.memory import MemoryBroker
from streamfw_rabbit import Exchange, RabbitQueue
from streamfw_redis import Channel
from tests.core.app.test_first_steps import mistakes


def app_of(source, broker="memory://"):
    async def ship(order: int): ...

    return App(subscriber(source)(ship), name="default", broker=broker)


def is_reported(source, broker="memory://"):
    app = app_of(source, broker)
    app._ignore_refusals()
    built = app.build()
    return any("the name is literal" in str(finding) for finding in (*built.refusals, *built.warnings))


def test_the_spellings():
    patterns = ["orders.*", "*", "orders.#", "orders/+/new", "orders.>", "orders%", "logs.{level}", "^orders", r"a\d"]
    patterns += ["*.new", "+.new"]
    assert [name for name in [*patterns, "a[0-9]", "a.(b|c)"] if not is_reported(name)] == []
    assert [name for name in ("orders.new", "c#", "c++", "{eu}:orders", "a->b", "orders[1]") if is_reported(name)] == []


@pytest.mark.parametrize(
    "url", ["sqlite:///db", "postgres://localhost/db", "mysql://me@localhost/db", "redis://localhost"]
)
def test_the_brokers(url):
    assert is_reported("orders.*", url)


def test_a_broker_with_patterns_shows_its_spelling():
    assert 'bind="orders.*")' in mistakes(app_of("orders.#", "amqp://localhost"))
    assert 'bind="orders.*")' in mistakes(app_of("orders.*", "amqp://localhost"))
    assert r'pattern=r"orders\..+")' in mistakes(app_of("orders.*", "kafka://localhost"))


def test_source_objects():
    assert is_reported(Channel("prices.*"), "redis://localhost")
    assert not is_reported(RabbitQueue("a.#", exchange=Exchange("events", "topic"), bind="a.#"), "amqp://localhost")


def test_neither_a_schedule_nor_an_unknown_broker_is_reported():
    class WithWildcards(MemoryBroker):
        literal_names = Broker.literal_names

    @cron("* * * * *")
    async def tick(): ...

    assert not is_reported("orders.*", WithWildcards())
    assert App(tick, broker="memory://").build().warnings == []
