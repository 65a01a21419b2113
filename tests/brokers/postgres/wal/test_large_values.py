"""An update that leaves a large value unchanged still delivers it, and a missing right refuses the start."""

import secrets
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import pytest

from streamfw import App, Batch, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import Change, PostgresBroker, Wal
from tests.helpers import eventually

from .kit import app_of
from .mirrors import newest

pytestmark = pytest.mark.slow

TEXT = secrets.token_hex(6000)  # does not compress


class Page(msgspec.Struct):
    id: int
    body: str | None = None


@dataclass
class Counter:
    id: int
    views: int
    code: str | None = None


@pytest.fixture
async def pages(sql):
    await sql.execute("create table pages (id int primary key, views int, code varchar(20), body text, scan text)")
    await sql.execute("insert into pages values (1, 0, 'a', $1, $1)", TEXT)


@newest
async def test_each_kind_of_handler_gets_the_value(server, sql, pages):
    bodies = {}

    def wal(name, **options):
        return Wal("pages", slot=f"{server.database}_{name}", **options)

    @subscriber(wal("typed"), group="typed")
    async def typed(page: Page) -> None:
        bodies["typed"] = page.body

    @subscriber(wal("dicts"), group="dicts", batch=Batch(5))
    async def dicts(changes: list[Change[dict]]) -> None:
        bodies["dicts"] = changes[0].after.get("body")

    @subscriber(wal("untyped"), group="untyped")
    async def untyped(page: Any) -> None:
        bodies["untyped"] = page.get("body")

    @subscriber(wal("off", reselect=False), group="off")
    async def off(page: Page) -> None:
        bodies["off"] = page.body

    async with app_of(server, typed, dicts, untyped, off).running():
        await sql.execute("update pages set views = 1")
        await eventually(lambda: len(bodies) == 4)
    assert bodies == {"typed": TEXT, "dicts": TEXT, "untyped": TEXT, "off": None}


@pytest.mark.long
@newest
async def test_the_start_asks_only_for_the_rights_that_are_needed(server, sql, pages):
    role = f"reader_{server.database}"
    url = replace(server, user=role, password="secret").dsn
    seen = []

    def app(row_type, url=url, **options):
        async def take(row):
            seen.append(row)

        take.__annotations__["row"] = row_type
        broker = PostgresBroker(url, auto_migrate=url == server.dsn)
        return App(subscriber(Wal("pages", **options))(take), name=server.database, broker=broker)

    async def updated(app):
        seen.clear()
        async with app.running():
            views = await sql.fetchval("update pages set views = views + 1 returning views")
            await eventually(lambda: seen)
        return seen[0], views

    async def refusal(app):
        with pytest.raises(BrokerRefused) as refused:
            async with app.running():
                pass
        return str(refused.value)

    await updated(app(Page, server.dsn))
    await server.administer(f"""create role {role} login replication password 'secret';
        grant usage on schema streamfw to {role};
        grant select, insert, update, delete on all tables in schema streamfw to {role};
        revoke update on streamfw.slot_record from {role}""")
    remedy = (await refusal(app(Counter))).split("`")[1]
    assert "slot_record" in remedy
    await sql.execute(remedy)

    counter, views = await updated(app(Counter))
    assert counter == Counter(1, views, "a")
    assert (await updated(app(Page, reselect=False)))[0] == Page(1, None)
    short_columns = [f"short_{number}" for number in range(30)]  # together, they can make Postgres move `code` out
    await sql.execute("alter table pages " + ", ".join(f"add {name} varchar(20)" for name in short_columns))
    assert '"code"' in await refusal(app(Counter))
    await sql.execute("alter table pages " + ", ".join(f"drop {name}" for name in short_columns))
    assert f"`grant select on public.pages to {role}`" in await refusal(app(Page))
    await sql.execute(f"grant select (id, body) on pages to {role}")
    assert (await updated(app(Page)))[0] == Page(1, TEXT)
    assert '"scan"' in await refusal(app(dict))

    await sql.execute("alter table pages enable row level security")
    assert "replica identity full" in await refusal(app(Page))
    await sql.execute("alter table pages replica identity full")
    assert (await updated(app(Page)))[0] == Page(1, TEXT)
