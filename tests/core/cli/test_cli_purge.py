"""``streamfw purge`` and ``discard``, on SQLite.

tests/generated/guarantees/test_discarding.py has the other brokers.
"""

import asyncio
import importlib
import json
import re
import secrets
from pathlib import Path

import pytest

from streamfw.administration.removal_context import RemovalContext
from streamfw.broker import Subscription
from streamfw.brokerkit.sql import removal
from tests.core.kept_broker import runner

APP = """
from streamfw import App, subscriber
from streamfw.jobs import Jobs

async def handle(number: int) -> None: ...

jobs = Jobs("orders", group="shop")
app = App(brokers={brokers!r}, store={store!r}, components=[jobs])
for group in {groups!r}:
    app.subscriber("orders", group=group)(handle)
"""


class Shop:
    """An app whose groups exist and do not run."""

    def __init__(self, directory, groups, store=None):
        self.url, name = f"sqlite:///{directory}/queues.db", f"shop_{secrets.token_hex(4)}"
        brokers = {"default": self.url} | ({store: f"sqlite:///{directory}/store.db"} if store else {})
        Path(f"{name}.py").write_text(APP.format(brokers=brokers, store=store, groups=groups))
        importlib.invalidate_caches()
        self.app, self.run = ("--app", f"{name}:app"), runner()
        assert self.run("create-groups", f"{name}:app")[0] == 0
        publishing = {}
        exec(APP.format(brokers=brokers, store=store, groups=()), publishing)
        self._publisher, self._jobs = publishing["app"], publishing["jobs"]

    def do(self, step):
        async def running():
            async with self._publisher.running() as app:
                return await step(app)

        return asyncio.run(running())

    def publish(self, **options):
        return self.do(lambda app: app.publish("orders", 1, **options))

    def state(self, id):
        return self.do(lambda _: self._jobs.get(id)).state

    def waiting(self, group):
        return [one["id"] for one in json.loads(self.run("peek", "orders", "--group", group, *self.app, "--json")[1])]


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return lambda *groups, **options: Shop(tmp_path, groups, **options)


@pytest.mark.slow
def test_purge_asks_and_takes_one_group_in_portions(shop, monkeypatch):
    monkeypatch.setattr(removal, "PORTION", 2)
    shop = shop("shop", "audit")
    ids = [shop.publish(delay=delay) for delay in (0, 0, 0, 0, 600)]
    assert "choose one with --group" in shop.run("purge", "orders", *shop.app)[2]
    assert "there is no queue 'ordres'" in shop.run("purge", "ordres", *shop.app)[2]
    assert "dlq purge orders.dead --all" in shop.run("purge", "orders.dead", *shop.app)[2]
    assert "give --app" in shop.run("purge", "orders", "--group", "audit", "--broker", shop.url, "--yes")[2]
    audit = ("purge", "orders", "--group", "audit", *shop.app)
    assert "--json needs --yes" in shop.run(*audit, "--json")[2]
    code, out, _ = shop.run(*audit, stdin="n\n")
    assert code == 1 and "Delete the 5 messages at orders for group 'audit'?" in out

    assert json.loads(shop.run(*audit, "--yes", "--json")[1]) == {"count": 5, "claimed": 0, "jobs": 0, "notes": []}

    assert (shop.waiting("audit"), shop.waiting("shop"), shop.state(ids[0])) == ([], ids, "waiting")
    code, out, _ = shop.run("purge", "orders", "--group", "shop", *shop.app, stdin="y\n")
    assert code == 0 and out.endswith("5 messages deleted, 5 jobs cancelled.\n")
    assert {shop.state(id) for id in ids} == {"cancelled"}
    new = shop.publish()
    assert shop.waiting("audit") == shop.waiting("shop") == [new]


def test_an_app_whose_group_has_never_run_does_not_purge_another_group(shop):
    audit = shop("audit")
    id = audit.publish()
    Path("never_run.py").write_text(APP.format(brokers={"default": audit.url}, store=None, groups=["shop"]))
    importlib.invalidate_caches()
    for command in (("purge", "orders"), ("discard", "orders", id)):
        code, _, error = audit.run(*command, "--app", "never_run:app", "--yes")
        assert code == 1 and "only group 'audit' has a queue" in error
    assert audit.waiting("audit") == [id]


@pytest.mark.slow
def test_a_dead_letter_returns_to_its_group_alone(shop):
    shop = shop("shop", "audit")
    id, where = shop.publish(), ("--group", "shop", *shop.app)
    code, out, _ = shop.run("discard", "orders", id, "--dead-letter", *where)
    assert code == 0 and out.startswith("1 message moved to orders.dead, 1 job marked as dead.\n")
    assert "discarded by an operator" in shop.run("dlq", "show", "orders.dead", *shop.app)[1]
    code, _, error = shop.run("discard", "orders", id, "--yes", *where)
    assert code == 1 and f"no message {id!r} waits at 'orders' for group 'shop'" in error
    assert shop.run(*out.partition("To retry it: streamfw ")[2].split())[1] == "1 retried.\n"
    assert shop.waiting("shop") == shop.waiting("audit") == [id]


def test_discard_frees_a_unique_key_and_needs_force_for_a_claimed_message(shop):
    shop = shop("shop")

    async def claim(app):
        placed = await app.publish_unique("orders", 1, unique_key="one", window=600)
        source = await app.connection().open(Subscription("orders", "shop"))
        await source.fetch(1, 1000)
        command = ("discard", "orders", placed.message_id, "--broker", shop.url, "--yes")
        refused, forced = [await asyncio.to_thread(shop.run, *command, *more) for more in ((), ("--force",))]
        assert refused[0] == 1 and "a process has message" in refused[2]
        assert forced[:2] == (0, "1 message deleted, 1 job cancelled.\n")
        return await app.publish_unique("orders", 2, unique_key="one", window=600)

    assert shop.do(claim).how == "new"


@pytest.mark.slow
def test_messages_in_the_store_go_with_their_only_group(shop):
    shop = shop("shop", store="db")
    first, second = shop.publish(delay=600), shop.publish(delay=600)
    other = shop.do(lambda app: app.publish("mails", 1, delay=600))
    assert shop.run("discard", "orders", first, "--yes", *shop.app)[1] == "1 message deleted, 1 job cancelled.\n"
    assert shop.run("purge", "orders", "--yes", *shop.app)[1] == "1 message deleted, 1 job cancelled.\n"
    assert shop.state(first) == shop.state(second) == "cancelled"
    assert shop.do(lambda app: app.cancel("mails", message_id=other))


def test_jobs_stay_if_the_broker_cannot_tell_whose_they_are(shop, monkeypatch):
    shop = shop("shop", "audit")
    id = shop.publish()

    async def unknown(self):  # as on RabbitMQ
        return None

    monkeypatch.setattr(RemovalContext, "has_other_groups", unknown)
    code, _, error = shop.run("purge", "orders", "--group", "audit", "--broker", shop.url, "--yes")
    assert (code, shop.state(id)) == (1, "waiting") and "give --app" in error


@pytest.mark.slow
def test_an_outbox_needs_force(shop):
    shop = shop("shop", "audit", store="db")
    id = shop.publish(delay=600)
    out = shop.run("purge", "orders", "--group", "shop", "--yes", *shop.app)[1]
    assert out.startswith("0 messages deleted.") and "once for all groups" in out
    code, _, error = shop.run("purge", "outbox.default", "--yes", *shop.app)
    assert (code, shop.state(id)) == (1, "waiting") and "no group would ever get them" in error
    assert "no group would ever get them" in shop.run("forget", "outbox.default", *shop.app, stdin="n\n")[1]
    out = shop.run("purge", "outbox.default", "--yes", "--force", *shop.app)[1]
    assert (out, shop.state(id)) == ("1 message deleted, 1 job cancelled.\n", "cancelled")


def test_discard_asks_and_answers_in_json(shop):
    shop = shop("shop")
    id = shop.publish()
    code, said, _ = shop.run("discard", "orders", id, *shop.app, stdin="n\n")
    assert code == 1 and f"Delete message {id} at orders for group 'shop'?" in said and shop.waiting("shop") == [id]
    code, said, _ = shop.run("discard", "orders", id, *shop.app, "--yes", "--json")
    assert (code, json.loads(said)) == (0, {"count": 1, "claimed": 0, "jobs": 1, "notes": []})
    assert shop.run("peek", "orders", *shop.app)[:2] == (0, "Nothing waits at orders.\n")


def test_messages_of_a_worker_stay_and_are_counted(shop):
    shop = shop("shop")

    async def claim(app):
        for _ in range(3):
            await app.publish("orders", 1, message_id="twin")
        source = await app.connection().open(Subscription("orders", "shop"))
        await source.fetch(1, 1000)
        discarded = await asyncio.to_thread(shop.run, "discard", "orders", "twin", *shop.app, "--yes")
        purged = await asyncio.to_thread(shop.run, "purge", "orders", *shop.app, "--yes")
        return discarded[1], purged[1]

    discarded, purged = shop.do(claim)
    assert discarded.startswith("2 messages deleted") and "Workers keep 1 message with the same id." in discarded
    assert purged.startswith("0 messages deleted") and "Workers keep 1 message. To delete those too" in purged


def test_a_dead_letter_needs_a_group(shop):
    shop = shop()
    id = shop.publish()
    code, _, said = shop.run("discard", "orders", id, "--broker", shop.url, "--dead-letter")
    assert code == 1 and "no group reads 'orders', so a dead letter could not be retried" in " ".join(said.split())


@pytest.mark.slow
def test_what_remains_is_listed_until_it_is_purged(shop):
    shop = shop("shop")
    first, _ = shop.publish(), shop.publish(delay=600)
    shop.run("discard", "orders", first, *shop.app, "--dead-letter")
    assert "add --app MODULE:APP" in shop.run("status", "--remaining", "--broker", shop.url)[2]
    code, said, _ = shop.run("status", "--remaining", *shop.app)
    assert (
        code == 1
        and re.search(r"orders\W+shop\W+1 scheduled or retrying", said)
        and re.search(r"orders\.dead.*1 dead letter", said)
    )
    shop.run("purge", "orders", *shop.app, "--yes")
    shop.run("dlq", "purge", "orders.dead", *shop.app, "--all", "--yes")
    code, said, _ = shop.run("status", "--remaining", *shop.app)
    assert code == 0 and said.startswith("Nothing of shop_")


def test_a_letter_is_requeued_from_where_on_dead_letter_leaves_it(shop, monkeypatch):
    monkeypatch.setitem(globals(), "APP", APP.replace("group=group", "group=group, on_dead_letter=handle"))
    shop = shop("shop")
    out = shop.run("discard", "orders", shop.publish(), "--dead-letter", *shop.app)[1]
    assert "after on_dead_letter has run" in out and "dlq requeue orders.dead" in out
