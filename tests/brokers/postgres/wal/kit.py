"""Row type and app for the tests of changes."""

from collections.abc import Sequence
from typing import Any

import msgspec

from streamfw import App
from streamfw_postgres import PostgresBroker
from streamfw_postgres.connection import PostgresConnection
from tests.services.postgres import Postgres


class Order(msgspec.Struct):
    id: int
    item: str


def app_of(server: Postgres, *handlers: Any, **options: Any) -> App:
    """An app with a name of its own, because slots belong to the whole server."""
    return App(*handlers, name=server.database, broker=PostgresBroker(server.dsn, auto_migrate=True), **options)


async def reshard(app: App) -> Sequence[str]:
    """Do what ``streamfw postgres reshard`` does for an app with the new number of shards."""
    built = app.build()
    async with built.brokers["default"].connect() as connection:
        assert isinstance(connection, PostgresConnection)
        return await connection.slot_commands.reshard([one.subscription for one in built.subscribers])
