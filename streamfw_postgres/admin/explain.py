"""How the server executes the statements of a queue: its plans, times and pages, for one that seems slow."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from typing import Any, Final

import asyncpg
import msgspec

from streamfw.brokerkit.leases.rows import new_token
from streamfw.errors import BrokerRefused
from streamfw_postgres.consume.range_starts import RangeStarts
from streamfw_postgres.consume.statements import Statements
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection

_CLAIMED: Final = 100
_CONSUMER: Final = "select id from {schema}.consumer where queue = $1 and grp = $2"
_FIRST: Final = "select id from {schema}.message where consumer = $1 and run_at is null order by priority, id limit $2"


class Explained(msgspec.Struct, frozen=True):
    """One executed statement.

    - `statement`: ``look`` from the beginning of the queue, ``claim``, or ``acknowledge``.
    - `seconds`: how long the server took.
    - `rows`: how many messages it found or changed.
    - `pages`: how many pages of 8 KiB it read, also from memory.
    - `indexes`: the indexes that it used.
    - `scanned`: tables that it read as a whole.
    - `plan`: the answer of ``explain (analyze, buffers)``, in JSON.
    """

    statement: str
    seconds: float
    rows: int
    pages: int
    indexes: tuple[str, ...]
    scanned: tuple[str, ...]
    plan: Any


async def explain(role: DedicatedConnection, sql: Statements, schema: str, name: str, group: str) -> list[Explained]:
    """Execute the statements of a subscriber for up to 100 messages, and undo everything. Raises `BrokerError`."""

    async def work(connection: asyncpg.Connection) -> list[Explained]:
        consumer = await connection.fetchval(placed(_CONSUMER, schema), name, group)
        if consumer is None:
            raise BrokerRefused(f"group {group!r} does not read {name!r}")
        ids = [row[0] for row in await connection.fetch(placed(_FIRST, schema), consumer, _CLAIMED)]
        token = new_token()
        claim = (consumer, _CLAIMED, token, 30.0, 1_000_000, *RangeStarts().ranges(0.0), (), math.inf)
        transaction = connection.transaction()
        await transaction.start()
        try:
            return [
                await _explained(connection, "look", sql.tick, consumer),
                await _explained(connection, "claim", sql.claim, *claim),
                await _explained(connection, "acknowledge", sql.ack, ids, [token]),
            ]
        finally:
            await transaction.rollback()

    return await role.run(work)


async def _explained(connection: asyncpg.Connection, statement: str, sql: str, *values: Any) -> Explained:
    (answer,) = json.loads(await connection.fetchval(f"explain (analyze, buffers, format json) {sql}", *values))
    nodes = list(_nodes(answer["Plan"]))
    children = [child for node in nodes if node["Node Type"] == "ModifyTable" for child in node["Plans"]]
    changed = [child for child in children if child["Parent Relationship"] == "Outer"]
    return Explained(
        statement,
        answer["Execution Time"] / 1000,
        int(sum(node["Actual Rows"] * node["Actual Loops"] for node in changed)),
        nodes[0]["Shared Hit Blocks"] + nodes[0]["Shared Read Blocks"],
        tuple(sorted({node["Index Name"] for node in nodes if "Index Name" in node})),
        tuple(sorted({node["Relation Name"] for node in nodes if node["Node Type"] == "Seq Scan"})),
        answer,
    )


def _nodes(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield plan
    for child in plan.get("Plans", ()):
        yield from _nodes(child)
