"""Runs Debezium and `capture` on the same writes, and compares their keys, headers and events.

``python -m tests.features.debezium.oracle`` also renews the recording, with which ``make test`` compares.
"""

import asyncio
import contextlib
import json
import lzma
import math
import tempfile
from functools import cache
from pathlib import Path

from benchmarks.peers.debezium import connect
from streamfw_kafka.protocol.records import MESSAGE_ID
from streamfw_postgres import PostgresBroker, migrate
from streamfw_postgres.capture import DebeziumOptions, capture
from tests.brokers.kafka.kafka_kit import read
from tests.features.debezium.writes import BEFORE, TABLES, writes
from tests.helpers import eventually
from tests.services import kafka, postgres

RECORDING = Path(__file__).with_name("recording.json.xz")
RECORDED_WRITES = writes(seed=0, count=10)


_CONVERTER = {"": "org.apache.kafka.connect.json.JsonConverter", ".schemas.enable": "true"}
_SCHEMAS = {f"{part}.converter{name}": value for part in ("key", "value") for name, value in _CONVERTER.items()}
# By topic prefix: the options of Debezium, and ours.
FORMS = {
    "plain": ({}, {}),
    "schema": (_SCHEMAS, {"schemas": True}),
    "string": (
        {**_SCHEMAS, "decimal.handling.mode": "string", "skipped.operations": "none"},
        {"schemas": True, "decimals": "string", "truncates": True},
    ),
    "double": ({**_SCHEMAS, "decimal.handling.mode": "double"}, {"schemas": True, "decimals": "double"}),
}


@cache
def recorded():
    """Return Debezium's records by topic."""
    return json.loads(lzma.decompress(RECORDING.read_bytes()))


def record(key: str | None, value: bytes | None, headers) -> object:
    return {
        "key": key,
        "value": value.decode() if value else None,
        "headers": {name: text.decode() for name, text in headers if name != MESSAGE_ID},
    }


@contextlib.asynccontextmanager
async def capturing(database, sql, target, form):
    """Run `capture` on all tables. It publishes to Debezium's topics with ``our.`` before them."""
    await migrate(PostgresBroker(database.dsn))
    options = DebeziumOptions(prefix=form, null_as_default=True, **FORMS[form][1])
    async with contextlib.AsyncExitStack() as stack:
        for copied in (False, True):
            group = f"{database.database}_{form}_{copied:d}"
            tables = [table for table in TABLES if (table == "public.orders") == copied]
            source = PostgresBroker(database.dsn, auto_migrate=True)
            app = capture(
                source,
                target,
                tables,
                name=f"our.{form}.{{table}}",
                envelope="debezium",
                snapshot=copied,
                group=group,
                debezium=options,
            )
            await stack.enter_async_context(app.running())
        await eventually(
            lambda: sql.fetchval("select finished from streamfw.table_copy where slot = $1", f"streamfw_{group}"), 60
        )
        yield


def differences(theirs, ours, *, same_run: bool) -> list[str]:
    """Return the differences between the records of one topic. Positions and times are equal only in the same run."""
    sides = [sorted(side, key=lambda one: one["key"] or "") for side in (theirs, ours)]  # each key keeps its order
    return list(_differing("", *([_comparable(one, same_run) for one in side] for side in sides)))


def _comparable(one, same_run):
    value = json.loads(one["value"] or "null")
    if value is not None:
        event = value.get("payload", value)
        source, times = event["source"], ("ts_ms", "ts_us", "ts_ns")
        # Its first part is the last commit in the publication, and those differ.
        source["sequence"] = json.loads(source["sequence"])[1] == str(source["lsn"])
        event.update({name: len(str(event[name])) for name in times})
        if event["op"] == "r":  # we mark neither the first row nor the last
            source["snapshot"] = source["snapshot"] != "false"
        if event["op"] == "r" or not same_run:
            source.update({name: type(source[name]) for name in (*times, "db", "txId", "lsn")})
    headers = {name: len(text) if name.endswith("runId") else text for name, text in one["headers"].items()}
    return {"key": one["key"], "headers": headers, "value": value}


def _differing(path, theirs, ours):
    if isinstance(theirs, dict) and isinstance(ours, dict) and list(theirs) == list(ours):
        for name in theirs:
            yield from _differing(f"{path}.{name}", theirs[name], ours[name])
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for place, pair in enumerate(zip(theirs, ours, strict=True)):
            yield from _differing(f"{path}[{place}]", *pair)
    elif repr(theirs) != repr(ours) and not _is_intended(path, theirs, ours):
        yield f"{path}: Debezium has {theirs!r:.300}, and capture {ours!r:.300}"


def _is_intended(path, theirs, ours):
    """Debezium loses values of the type ``name``, and computes intervals with floats. Its key for ``indexed`` is the
    primary key, which the log lacks for a delete."""
    if path.endswith(".key"):
        return '{"id":1}' in str(theirs) and '{"code":"a"}' in str(ours)
    if path.endswith("after.interval_"):
        return math.isclose(theirs, ours, rel_tol=1e-15, abs_tol=1)
    return path.endswith("after.name_") and not theirs and ours == "abc"


@contextlib.contextmanager
def servers(directory):
    with postgres.own(postgres.NEWEST, directory) as server, kafka.own(kafka.ONE, directory) as node:
        yield server.facts, node.facts


async def _records(node, topic, at_least):
    async def enough():
        found = await read(node, topic)
        await asyncio.sleep(0 if len(found) >= at_least else 1)
        return len(found) >= at_least and found

    found = await eventually(enough, 180)
    # Only Debezium writes tombstones without a key, which delete nothing.
    return [record(one.key and one.key.decode(), one.value, one.headers) for one in found if one.key or one.value]


async def _run_both(database, node, directory, statements):
    topics = [f"{form}.{table}" for form in FORMS for table in TABLES]
    await asyncio.gather(*(node.create_topic(side + topic, partitions=1) for topic in topics for side in ("", "our.")))
    common = {
        "table.include.list": ",".join(TABLES),
        "message.prefix.exclude.list": "streamfw.*",
    }  # as in changes/capture.md
    connectors = {form: {**theirs, **common} for form, (theirs, _) in FORMS.items()}
    streaming = "select count(*) = $1 from pg_stat_replication where state in ('streaming', 'catchup')"
    async with contextlib.AsyncExitStack() as stack:
        sql = await database.connect()
        stack.push_async_callback(sql.close)
        await sql.execute(";".join(BEFORE))
        with contextlib.ExitStack() as process:
            command = connect.command(database, node.url, directory, connectors)
            process.enter_context(connect.running(command, directory / "connect.log"))
            await eventually(lambda: sql.fetchval(streaming, len(FORMS)), 300)
            for form in FORMS:
                await stack.enter_async_context(capturing(database, sql, node.url, form))
            for statement in statements:
                await sql.execute(statement)
            for form in FORMS:
                await _records(node, f"{form}.{list(TABLES)[-1]}", 1)
            await asyncio.to_thread(process.close)  # which flushes its producers
        theirs = {topic: await _records(node, topic, 1) for topic in topics}
        return theirs, {topic: await _records(node, f"our.{topic}", len(theirs[topic])) for topic in topics}


def debezium_run(both, directory, seed, *, renew=False):
    """One round of the soak. Raises if the records differ."""
    connect.fetch()
    theirs, ours = asyncio.run(_run_both(*both, directory, RECORDED_WRITES if renew else writes(seed, 500)))
    if renew:
        RECORDING.write_bytes(lzma.compress(json.dumps(theirs).encode()))
    found = [topic + one for topic in theirs for one in differences(theirs[topic], ours[topic], same_run=True)]
    assert not found, "\n".join(found[:40])
    published, handled = (sum(map(len, side.values())) for side in (theirs, ours))
    return {"published": published, "handled": handled, "lost": published - handled, "differences": len(found)}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as home, servers(Path(home)) as started:
        print(debezium_run(started, Path(home), 0, renew=True))
