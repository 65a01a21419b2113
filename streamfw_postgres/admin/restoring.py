"""Restores the row of a dead letter to the service's table, in the transaction that removes the letter."""

from __future__ import annotations

import json
from collections.abc import Sequence

import asyncpg

from streamfw.brokerkit.own_tables import QueueTable
from streamfw.brokerkit.own_tables.commands import restore_row
from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.errors import BrokerRefused
from streamfw_postgres.errors import translated
from streamfw_postgres.own.sql import TableSql, all_of
from streamfw_postgres.schema.identifiers import quoted

from .own_tables import sql_of


class Restorer:
    """For one transaction of `connection`, which has the service's ``search_path``."""

    def __init__(self, connection: asyncpg.Connection, routes: TableRoutes) -> None:
        self._connection = connection
        self._routes = routes
        self._known: dict[QueueTable, TableSql] = {}

    async def restore(self, name: str, row: bytes) -> str | None:
        """Restore a row that was published to `name`. Return why that is impossible."""
        connection = self._connection

        async def read(table: QueueTable) -> _CopiedRow:
            if table not in self._known:
                self._known[table] = await sql_of(lambda sql, values: connection.fetchval(sql, *values), table)
            return _CopiedRow(connection, self._known[table], row.decode())

        try:
            async with connection.transaction():
                return await restore_row(self._routes, name, read)
        except asyncpg.PostgresError as error:
            if not isinstance(translated(error, ""), BrokerRefused):
                raise
            return f"the table of {name!r} refuses them: {str(error).splitlines()[0]}"


class _CopiedRow:
    """See `CopiedRow`."""

    def __init__(self, connection: asyncpg.Connection, sql: TableSql, text: str) -> None:
        self._connection = connection
        self._sql = sql
        self._text = text
        self.facts = sql.shape
        self._given = f"json_populate_record(null::{sql.name}, $1::text::json) streamfw_r"
        self.fields: dict[str, object] = json.loads(text, parse_int=str)
        if type(self.fields) is not dict:
            raise ValueError("an object is needed")

    async def reset(self) -> bool:
        sql = self._sql
        same = all_of(*(f"{sql.alias}.{quoted(one)} = streamfw_r.{quoted(one)}" for one in sql.table.ids))
        values = ", ".join(f"{column} = {value}" for column, value in sql.fresh().items())
        reset = f"update {sql.name} set {values} from {self._given} where {same} and not ({sql.unended}) returning true"
        return bool(await self._connection.fetchval(reset, self._text))

    async def insert(self, columns: Sequence[str]) -> str | None:
        selected = {}
        for column in (self.facts.columns[name] for name in columns):
            value = f"streamfw_r.{quoted(column.name)}"
            only_json_null = column.kind == "json" and not column.nullable
            selected[quoted(column.name)] = f"coalesce({value}, 'null')" if only_json_null else value
        selected |= self._sql.fresh(selected)
        insert = (
            f"insert into {self._sql.name} ({', '.join(selected)}) overriding system value "
            f"select {', '.join(selected.values())} from {self._given} returning true"
        )
        return None if await self._connection.fetchval(insert, self._text) else "a trigger skips them"
