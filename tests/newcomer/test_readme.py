"""The README's examples do what it says."""

import asyncio
import importlib
import os
import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from streamfw import App, subscriber
from tests.helpers import PATIENCE, eventually_blocking

from .blocks import ROOT, Page
from .test_docs import empty_directory  # noqa: F401
from .walk import Walk, commands


def test_the_example_ships_its_order(tmp_path):
    page = Page(ROOT / "README.md")
    page.write(tmp_path)
    console = next(block for block in page.blocks if block.language == "console")
    _install, export, publish, run = [line.partition("#")[0].strip() for line, _ in commands(console.code)]
    variable, _, url = export.removeprefix("export ").partition("=")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    walk = Walk(tmp_path, os.environ | {"PATH": path, variable: url})
    walk.follow(f"```console\n$ {publish}\n```\n```console background\n$ {run}\nshipping tea\n```\n")
    assert walk.typed == [publish, run]


@pytest.mark.usefixtures("empty_directory")
async def test_an_order_that_arrives_twice_is_billed_once():
    Page(ROOT / "README.md").write(Path())
    sys.modules.pop("shop", None)
    sys.modules.pop("billing", None)
    billing = importlib.import_module("billing")
    receipts = asyncio.Queue()

    @subscriber("receipts")
    async def collect(order: int) -> None:
        receipts.put_nowait(order)

    app = App(billing.bill, collect, name="billing", brokers=billing.brokers | {"default": "memory://"}, store="db")
    with closing(sqlite3.connect("shop.db")) as db:
        db.execute("create table sale (id integer)")
        async with app.running():
            for order in (1, 1, 2):
                await app.publish("orders", billing.Order(order, "tea"), message_id=str(order))
            assert {await receipts.get(), await receipts.get()} == {1, 2}
        assert db.execute("select id from sale").fetchall() == [(1,), (2,)]


@pytest.mark.redis
def test_the_steps_for_billing_store_a_sale(tmp_path, own_redis):
    Page(ROOT / "README.md").write(tmp_path)
    billing = tmp_path / "billing.py"
    billing.write_text(billing.read_text().replace("redis://localhost", own_redis.url))
    text = (ROOT / "README.md").read_text()
    create, run = re.search("Run `(.*)` in `shop.db`, start `(.*)`", text).groups()
    publish = re.search("streamfw publish .*", text)[0]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    with closing(sqlite3.connect(tmp_path / "shop.db", timeout=PATIENCE)) as db:

        class Reader(Walk):
            def look(self):
                eventually_blocking(lambda: db.execute("select id from sale").fetchall())

        db.execute(create)
        reader = Reader(tmp_path, os.environ | {"PATH": path, "STREAMFW_BROKERS__DEFAULT__URL": own_redis.url})
        start = f"```console background\n$ {run}\n... billing runs with ...\n```\n"
        reader.follow(f"{start}```console\n$ {publish}\n```\n<!-- look -->\n")
        assert db.execute("select id from sale").fetchall() == [(1,)]
