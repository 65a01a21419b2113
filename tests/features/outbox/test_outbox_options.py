"""Which messages go through the outbox, to which broker, and with which relay."""

import pytest

from streamfw import App, Backoff, Publisher, outside_transaction, subscriber
from streamfw.contracts.store.relays import KnownRelay
from streamfw.outbox import Outbox
from streamfw.outbox.ownership import Origin, normalize_aliases, owners_of
from tests.helpers import eventually
from tests.local_brokers import on_sqlite, waiting


async def bodies(app, name, broker):
    return sorted(one.body.decode().strip('"') for one in await waiting(app, name, broker=broker))


@pytest.mark.cases("repetition", local_url="postgres", always=True)
@pytest.mark.parametrize("always", [False, True])
async def test_each_broker_gets_its_own_messages_and_only_with_the_commit(local_url, always):
    brokers = {"default": "memory://", "audit": "memory://", "db": local_url}

    @subscriber("orders", transactional=True, attempts=1, publishes=Publisher("events", broker="audit"))
    async def sell(order: str) -> str:
        for broker in brokers:
            await app.publish("events", f"{order} for {broker}", key="ada", message_id="same", broker=broker)
        if order == "failed":
            raise LookupError
        return "returned"

    async def has_arrived(broker, expected):
        return await bodies(app, "events", broker) == expected

    app = App(sell, brokers=brokers, store="db", outbox=Outbox(always=always))
    async with app.running():
        await app.pause("relay_audit")
        await app.publish("events", "apart", broker="audit")
        await app.publish_many("orders", ["failed", "sold"], key="ada")
        await eventually(lambda: has_arrived("default", ["sold for default"]))
        assert await bodies(app, "events", "db") == ["sold for db"]
        assert await bodies(app, "events", "audit") == ([] if always else ["apart"])

        await app.resume("relay_audit")
        await eventually(lambda: has_arrived("audit", ["apart", "returned", "sold for audit"]))


@on_sqlite
async def test_only_a_publish_inside_outside_transaction_is_sent_at_once(local_url):
    @subscriber("orders", transactional=True, attempts=1)
    async def sell(order: int) -> None:
        for _ in range(2):
            with outside_transaction():
                await app.publish("events", "apart")
            await app.publish("events", "undone")
        raise LookupError

    app = App(sell, brokers={"default": "memory://", "db": local_url}, store="db")
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: waiting(app, "orders.dead"))
        assert await bodies(app, "events", "default") == ["apart"] * 2


def relays_of(outbox):
    brokers = {"default": "memory://a", "audit": "memory://b", "db": "sqlite:///never-opened.db"}
    return {one.subscription.name: one for one in App(brokers=brokers, store="db", outbox=outbox).build().subscribers}


@pytest.mark.parametrize(
    ("outbox", "batch", "backoff", "group"),
    [
        (None, 500, Backoff(first=0.1, max=30), "relay"),
        (Outbox(batch=7, backoff=Backoff(first=9), group="eu"), 7, Backoff(first=9), "eu"),
    ],
)
def test_the_relay_of_each_broker_has_the_options(outbox, batch, backoff, group):
    relays = relays_of(outbox)
    for declared in (one.declaration for one in relays.values()):
        assert (declared.batch.size, declared.backoff) == (batch, backoff)
        assert (declared.ordered_by, declared.attempts) == ("key", None)
    for queue in ("outbox.default", "outbox.audit"):
        assert (relays[queue].subscription.group, relays[queue].subscription.dead_letter) == (group, f"{queue}.dead")


def test_a_relay_runs_in_every_process_unless_it_is_turned_off(monkeypatch):
    def running(outbox=None):
        return {one.declaration.handler_name for one in relays_of(outbox).values()}

    assert running(Outbox(relay=False)) == set()
    monkeypatch.setenv("STREAMFW_ONLY", "relay_audit")
    assert running() == {"relay_audit", "relay_default"}
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__RELAY_DEFAULT__ENABLED", "false")
    assert running() == {"relay_audit"}


def test_the_aliases_of_the_code_and_of_the_configuration_add_up(monkeypatch):
    monkeypatch.setenv("STREAMFW_OUTBOX_ALIASES", "memory://old,memory://older")
    (relay,) = relays_of(Outbox(aliases=["web"]))["outbox.audit"].declaration.middleware
    assert list(relay._outbox.aliases) == ["web", "memory://old", "memory://older"]


def relay(app, url, *aliases, **options):
    return KnownRelay(app, *normalize_aliases([url]), normalize_aliases(aliases), **options)


@pytest.mark.parametrize(
    ("url", "has_relay", "relays", "senders"),
    [
        ("kafka://a,b", True, [relay("web", "kafka://c,d"), relay("billing", "kafka://c,b")], [1]),
        ("amqp://mq/shop", True, [relay("web", "amqp://mq/sales"), relay("billing", "amqp://mq/shop")], [1]),
        ("redis://a/1", True, [relay("web", "redis://a/2")], []),
        ("redis://a", True, [relay("web", "redis://a"), relay("billing", "redis://a:6379")], [0, 1]),
        ("redis://a", True, [relay("web", "redis://c", "redis://b", "redis://a")], [0]),
        ("redis://a", True, [relay("billing", "redis://b", "admin", "web"), relay("mail", "redis://b", "admin")], [0]),
        ("redis://a", False, [relay("billing", "redis://c"), relay("web", "redis://b")], [1]),
        ("redis://a", False, [relay("billing", "redis://b")], []),
        ("redis://a", False, [relay("billing", "redis://a"), relay("web", "redis://b")], [0]),
        ("redis://a", False, [relay("web", "redis://b"), relay("web", "redis://c")], []),
        ("redis://a", False, [relay("web", "redis://b", alive=False), relay("web", "redis://c")], [1]),
        ("", True, [relay("billing", "redis://c"), relay("web", "redis://b")], [1]),
        ("", True, [relay("web", "redis://b"), relay("web", "redis://c")], []),
        ("", True, [relay("web", "redis://b"), relay("web", "redis://c", "redis://b")], [1]),
        ("", True, [relay("billing", "redis://b", group="eu"), relay("mail", "redis://c")], [1]),
    ],
)
def test_which_relays_send_the_messages_of_the_app_web(url, has_relay, relays, senders):
    """The rules of docs/databases/outbox.md. The URLs are only compared."""
    origin = Origin("web", *normalize_aliases([url]), relays=has_relay)
    assert owners_of(origin, relays) == [relays[index] for index in senders]
