"""After a renaming, the log, `status --app` and the dashboard name what stays with the old group."""

import asyncio
import json
import re
import shlex
import sqlite3
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from streamfw import App, Shared, subscriber
from streamfw.administration import Administration
from streamfw.administration.depths import Place, read_left_behind
from streamfw.broker import Subscription
from streamfw.dashboard import watcher
from streamfw_kafka import Topic
from streamfw_postgres import Log
from tests.core.kept_broker import runner
from tests.features.dashboard.kit import text_of, visiting
from tests.helpers import eventually

from .cell import cells
from .forms import FORMS
from .test_true_states import kafka  # noqa: F401, a server of its own

_FORMS = [
    "memory",
    "sqlite_lease",
    "postgres_lease",
    "shared_log",
    "mysql_lease",
    "redis",
    "nats",
    "rabbit_quorum",
    "kafka_plain",
]


def _source(form, name):
    """A log leaves messages behind only if a new group begins at its end."""
    if form.server == "kafka":
        return Topic(name, start="latest")
    return Shared(Log(name, partitions=1, start="latest")) if form is FORMS["shared_log"] else name


class Shop:
    """Makes the versions of one app, and asks the three views about them."""

    def __init__(self, cell_name, site, monkeypatch, caplog):
        self.form, self.site, self.name = FORMS[cell_name.partition("-")[0]], site, site.name
        self.handled, self._caplog, self.replays = [], caplog, False
        self.title = f"shop_{site.name}"  # other tests on the same server must not have its group
        self._module = SimpleNamespace()
        monkeypatch.setitem(sys.modules, "renamed_shop", self._module)

    def app(self, name="default", group=None, handler=None):
        async def ship(order: int) -> None:
            self.handled.append(order)

        source = self.name if self.replays else _source(self.form, self.name)
        marked = subscriber(source, group=group, prefetch=1)(handler or ship)
        return App(marked, name=name, brokers=self.form.brokers(self.site), drain_timeout=0)

    def warnings(self):
        """Those of the shop. The service billing sees the same backlog, and names its own group in the advice."""
        found = [text for text in self._caplog.messages if "are left behind" in text]
        return [text for text in found if not re.search("--group billing --broker [^`]*`. Messages since", text)]

    async def command(self, app, *words):
        self._module.app = app
        code, out, error = await asyncio.to_thread(runner(), *words, "--app", "renamed_shop:app")
        assert code == 0, error
        return out


@pytest.fixture
def shop(cell_name, site, monkeypatch, caplog):
    monkeypatch.setattr(watcher, "COOLDOWN_FACTOR", 0)
    monkeypatch.setattr("streamfw.administration.left_behind.TAKEN_WITHIN_SECONDS", 0.05)
    monkeypatch.setattr("streamfw.app.left_behind_search.SCAN_DELAYS", [0.2] * 3000)
    return Shop(cell_name, site, monkeypatch, caplog)


@pytest.mark.slow
@cells("sqlite_lease-none redis-none", among=[f"{form}-none" for form in _FORMS])
async def test_the_backlog_of_a_renamed_app_is_named_and_taken_over(shop):
    begun, has_commands = asyncio.Event(), shop.form.server != "memory"

    async def bill(order: int) -> None:
        begun.set()
        await asyncio.Event().wait()

    await shop.app().create_groups()
    async with shop.app("billing", handler=bill).running() as billing:  # a live service with a backlog
        await billing.publish_many(shop.name, [1, 2], key="anna")
        await begun.wait()
        title = f"Messages of {shop.name} (default) are left behind"
        async with shop.app(shop.title).running() as app, visiting(app) as visitor:
            texts = [(await eventually(shop.warnings))[0], text_of(await visitor.sees("/", "1 problem", title))]
            if has_commands:
                texts.append(await shop.command(shop.app(shop.title), "status"))
        for text in texts:
            assert title in text and "2 messages waiting" in text and "billing" not in text
            assert "set group='default' on the subscriber" in text
        assert not shop.handled

        async with shop.app(shop.title, group="default").running() as app, visiting(app) as visitor:
            await eventually(lambda: sorted(shop.handled) == [1, 2])
            if has_commands:
                forget = shlex.split(re.search("`streamfw ([^`]*)`", texts[0])[1])
                await shop.command(shop.app(shop.title, group="default"), *forget, "--yes")
                await app.publish(shop.name, 3)
                await eventually(lambda: 3 in shop.handled)
                assert "left behind" not in await shop.command(shop.app(shop.title, group="default"), "status")
            await visitor.sees("/", "Nothing is wrong")
    assert len(shop.warnings()) == 1


@cells("sqlite_lease-none", among=["sqlite_lease-none", "redis-none"])
async def test_delayed_messages_of_a_renamed_group_are_named_when_its_reader_is_gone(shop, caplog):
    async def left_behind():
        queues = json.loads(await shop.command(shop.app(shop.title, group="sending"), "status", "--json"))
        return [(one["group"], one["state"], one["delayed"]) for one in queues if one["left_behind_by"]]

    async with shop.app(shop.title, group="shipping").running() as old:
        await shop.app(shop.title, group="sending").create_groups()
        await old.publish(shop.name, 1, delay=3600)
        assert await left_behind() == []
    if shop.form.server == "sqlite":
        with closing(sqlite3.connect(shop.site.directory / "queues.db")) as file, file:
            file.execute("update streamfw_consumer set seen = 1 where grp = 'shipping'")
    assert await left_behind() == [("shipping", "stopped", 1)]
    caplog.clear()  # the old app may have named the new group, which had no reader yet
    async with shop.app(shop.title, group="sending").running():
        (warning,) = await eventually(shop.warnings)
    assert "1 message scheduled or retrying." in warning and "group='shipping'" in warning


@cells("sqlite_lease-none", among=["sqlite_lease-none", "postgres_lease-none"])
async def test_a_paused_service_is_not_said_to_be_gone(shop):
    async def report():
        text = await shop.command(shop.app(shop.title), "status")
        return text if "left behind" in text else None

    async with shop.app("mail").running() as mail:
        await mail.pause("ship")
        await mail.publish(shop.name, 1)
        text = await eventually(report)
    assert "No message is running" in text and "No process reads" not in text
    assert text.index("leave them to it") < text.index("forget")


@cells("sqlite_lease-none", among=["sqlite_lease-none", "postgres_lease-none", "mysql_lease-none"])
async def test_a_start_counts_no_messages_unless_other_groups_share_a_name(shop, monkeypatch):
    app = shop.app(shop.title)
    place = Place(app.build().brokers["default"], [Subscription(shop.name, shop.title)])
    async with app.running():
        monkeypatch.setattr(type(Administration.of(app.connection())), "queues", None)
        assert await read_left_behind(app.connection(), place) == []


@cells("", among=["kafka_plain-none"])
async def test_a_new_group_that_reads_the_whole_log_leaves_nothing_behind(shop):
    shop.replays = True
    await shop.app().create_groups()
    async with shop.app(shop.title).running() as app:
        await app.publish(shop.name, 1)
        await eventually(lambda: shop.handled == [1])
        assert "left behind" not in await shop.command(shop.app(shop.title), "status")


@cells("", among=["postgres_rowlock-none", "postgres_advisory-none", "mysql_rowlock-none"])
async def test_a_live_service_whose_claims_are_locks_is_no_alarm(shop, monkeypatch):
    begun = asyncio.Event()

    async def bill(order: int) -> None:
        begun.set()
        await asyncio.Event().wait()

    monkeypatch.setattr("streamfw.administration.left_behind.TAKEN_WITHIN_SECONDS", 0)
    async with shop.app("billing", handler=bill).running() as billing:
        await billing.publish_many(shop.name, [1, 2])
        await begun.wait()
        assert "billing" not in await shop.command(shop.app(shop.title), "status")
