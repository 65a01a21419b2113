"""The steps of a migration that builds or drops indexes concurrently, so that writers of the table go on.

Postgres allows these statements only outside a transaction. An interrupted build leaves an invalid index, which ``if
not exists`` would take for a finished one. So each build first drops its index, and the steps can always be repeated.
"""

import re
from typing import Final

import asyncpg

from streamfw_postgres.sessions.dedicated import Connector

from .identifiers import with_schema

CONCURRENTLY: Final = " index concurrently "
_CREATED_INDEX: Final = re.compile(r"create (?:unique )?index concurrently (\w+)")
# A build waits for older transactions. That blocks no writer, so its lock timeout can be long.
_BUILD_SETTINGS: Final = {"search_path": "pg_catalog", "statement_timeout": "0", "lock_timeout": "60s"}


def index_steps(sql: str, schema: str) -> list[str]:
    """Return the statements for the SQL of such a migration, each of which must be sent alone."""
    steps = []
    for statement in sql.strip().removesuffix(";").split(";\n"):
        if created := _CREATED_INDEX.search(statement):
            steps.append(f"drop index concurrently if exists {{schema}}.{created[1]}")
        steps.append(statement.strip())
    return [with_schema(f"-- Run this outside a transaction.\n{step};", schema) for step in steps]


async def run_index_steps(connect: Connector, steps: list[str], is_pooled: bool) -> None:
    """Run the steps on a new connection. Behind a pooler it gets no settings, because those begin a transaction."""
    connection: asyncpg.Connection = await connect("building an index", {} if is_pooled else _BUILD_SETTINGS)
    try:
        for step in steps:
            await connection.execute(step)
    finally:
        connection.terminate()
