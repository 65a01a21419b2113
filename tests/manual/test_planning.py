"""The formula and the query of the page on sizing."""

from pathlib import Path

import pytest
import yaml

from streamfw import App, subscriber
from streamfw_postgres import PostgresBroker

from .blocks import Page

PAGE = Path(__file__).parents[2] / "docs/operating/planning.md"


@pytest.mark.postgres
async def test_the_connections_and_the_query_for_keda(database, migrated):
    @subscriber("orders", transactional=True, workers=30)
    async def ship(order: int) -> None: ...

    broker = PostgresBroker(database.dsn, pool_size=30)
    async with App(ship, name="shop", broker=broker).running() as app:
        assert broker.connections([app.snapshot().subscribers[0].subscription]) == 8 + 30
        await app.pause(ship)
        await app.publish_many("orders", range(3))
        await app.publish("orders", 4, delay=600)
        await app.publish("mails", 5)
    (trigger,) = yaml.safe_load(Page(PAGE).file("scaling.yaml"))["spec"]["triggers"]
    sql = await database.connect()
    try:
        assert await sql.fetchval(trigger["metadata"]["query"]) == 3
    finally:
        await sql.close()
