"""The cells of the conformance kit on our forms, and which of them a test runs in."""

import base64
import os
import re
import zlib
from collections import defaultdict
from functools import cached_property
from pathlib import Path

import asyncpg
import msgspec
import pytest

from streamfw.administration import Administration
from streamfw.testing.conformance import _cell
from tests.generated.combinations.ledger import Item
from tests.helpers import PATIENCE

from .forms import FORMS, ONLY_PROMISES, REFUSED, Site
from .service import BESIDE, Plan, Service

_PATIENCE = float(os.environ.get("TEST_PATIENCE", PATIENCE))
_ROTATION = os.environ.get("TEST_ROTATION", "0")
_UPSERT = "insert into item values ($1, $2, $3) on conflict (key) do update set number = $2, act = $3"
_URLS = {
    "memory": "memory://",
    "sqlite": "sqlite:////nowhere/queues.db",
    "rabbit": "amqp://127.0.0.1:1",
    "redis_cluster": "redis+cluster://127.0.0.1:1",
    "mysql": "mysql://user@127.0.0.1:1/unused",
}


def refusal(name, feature):
    """Return words of the error with which build() refuses a feature in this cell, or None."""
    return next((words for cells, words in REFUSED[feature] if re.fullmatch(cells, name)), None)


ALL = [f"{form}-{order}" for form in FORMS for order in ("none", "key")]
PROMISING = [name for name in ALL if not refusal(name, "order")]
CELLS = [name for name in PROMISING if name.partition("-")[0] not in ONLY_PROMISES]
MORTAL = [name for name in CELLS if not name.startswith("memory")]  # their messages outlive a process
ORDERED = [name for name in CELLS if name.endswith("-key")]
NAMED = set()


def broker_of(name):
    return FORMS[name.partition("-")[0]].server.removesuffix("_cluster")


def cells(named, among=CELLS, needs=None):
    """Run a test in the `named` cells. The matrix adds one of `among` for each other broker and order.

    `needs`: the feature of `REFUSED` that the test is about.
    """

    def parametrize(test):
        names = named.split()
        assert set(names) <= set(among), names
        further = rotated(test.__name__, among, needs, covered=names)
        return pytest.mark.parametrize("cell_name", cases_of(names, further))(test)

    return parametrize


def cases_of(named, further, marks=()):
    """Return the `named` cells with the `marks`, and the `further` ones as repetitions."""
    NAMED.update(named)
    cases = [pytest.param(name, marks=marks) for name in named]
    return cases + [pytest.param(name, marks=pytest.mark.repetition) for name in further if name not in named]


def rotated(test_name, among, needs=None, covered=()):
    """Return one cell for each broker and order that `covered` lacks. The forms take turns from test to test.

    A form that refuses the needed feature has its turn only if all forms of its broker do.
    """
    if _ROTATION == "all":
        return among
    alternatives = defaultdict(list)
    for name in among:
        alternatives[broker_of(name), name.partition("-")[2]].append(name)

    chosen = []
    for (_, order), names in alternatives.items():
        able = [name for name in names if not needs or not refusal(name, needs)]
        choices = able or names
        if set(choices).isdisjoint(covered):
            turn = zlib.crc32(test_name.encode()) + int(_ROTATION) + (order == "key")
            chosen.append(choices[turn % len(choices)])
    return chosen


def plan_of(name, site=None, /, **given):
    """Return the plan of a member. Options that `Plan` lacks go to the subscriber. Without a site, it only builds."""
    form, _, order = name.partition("-")
    server = FORMS[form].server
    site = site or Site("orders", Path("/nowhere"), _URLS.get(server, f"{server}://127.0.0.1:1"))
    return Plan(form=form, site=site, **_cell.split_options(Plan, None if order == "none" else order, given))


def assert_refused(app, *words):
    with pytest.raises(ExceptionGroup) as refused:
        app.build()
    for part in words:
        assert any(part in str(error) for error in refused.value.exceptions), refused.value.exceptions


class Cell(_cell.Cell):
    proves_exceptions = True

    def __init__(self, name, site, fork):
        super().__init__(site, name.endswith("-key"), fork, _PATIENCE)
        self.name, self.form = name, name.partition("-")[0]
        self.requeues = self.form != "rabbit_stream"
        self.claims_together = self.form.endswith("own_rowlock")
        if self.form == "postgres_wal":
            self.name_of_source, self.published_by_app = "item", False

    def plan(self, **options):
        return plan_of(self.name, self.site, **options)

    @cached_property
    def client(self):
        return Service(self.plan(groups=(), beside="sqlite"), None).app

    async def publish(self, *items, beside=False, **options):
        if beside:
            return await super().publish(*items, name=BESIDE, broker=BESIDE, **options)
        if self.published_by_app:
            return await super().publish(*items, broker="default", **options)
        sql = await asyncpg.connect(self.site.url)
        await sql.executemany(_UPSERT, [(item.key, item.number, item.act) for item in items])
        await sql.close()
        return items

    async def letters(self, beside=False):
        if "_own" in self.form and not beside:
            stored = await self.dead_letters()
            return {self.item_of(letter.body or _payload_of(letter)): letter for letter in await stored.list()}
        if not beside:
            return await super().letters()
        stored = await Administration.of(self.client.connection(BESIDE)).dead_letters(f"{BESIDE}.dead")
        return {self.item_of(letter.body): letter for letter in await stored.list()}

    def item_of(self, body):
        decoded = msgspec.json.decode(body)
        row = decoded.get("after", decoded)
        return Item(row["key"], int(row["number"]), act=row["act"])

    def results(self):
        """Return the numbers that handlers have published, as they arrived."""
        return [entry.count for entry in self.ledger.of("result")]

    def refuses(self, feature, **options):
        """Return whether build() must refuse the feature here, and assert that it does."""
        if words := refusal(self.name, feature):
            assert_refused(Service(self.plan(**options), None).app, words)
        return bool(words)


def _payload_of(letter):
    """A row that is too large is never read as a body. Its dead letter has the payload only in the copy of the row."""
    payload = msgspec.json.decode(letter.headers["streamfw-row"])["payload"]
    if isinstance(payload, dict):
        return base64.b64decode(payload["base64"])
    return bytes.fromhex(payload.removeprefix("\\x"))
