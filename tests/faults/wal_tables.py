"""Postgres as the oracle of change data capture.

A generated table is written and altered during its copy. Its shape says whether the start is refused. A refusal must
change nothing, and its advice must work. Then every write has to succeed, a mirror of the changes has to equal the
server's own ``copy`` output, and a copied row has to equal the same row from the log.
"""

import asyncio
import io
import re
from collections import Counter
from unittest import mock

import pytest

from streamfw import Message, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import Change, Wal
from streamfw_postgres.wal import copier
from streamfw_postgres.wal.pgoutput import UNCHANGED
from streamfw_postgres.wal.values import VALUE_FORMATS
from tests.brokers.postgres.wal.mirrors import advised, app_of, caught_up, drop_slots, made
from tests.faults.wal_shapes import PRELUDE, ROWS, Shape
from tests.helpers import eventually

_NAMES = """
select array_agg(attname::text order by attnum) from pg_attribute
where attrelid = $1::text::regclass and attnum > 0 and not attisdropped and attgenerated::text = any($2::text[])"""


class Mirror:
    """The texts of all rows, built only from their changes."""

    def __init__(self, shape):
        self.shape, self.rows, self.decoded = shape, {}, {}
        self.begun, self.altered = asyncio.Event(), asyncio.Event()
        self.changes, self.wrong = 0, []
        self.key = ["g"] if shape.identity == "index" else shape.key.split(", ")

    async def apply(self, change, row):
        self.begun.set()
        await self.altered.wait()
        for _ in range(hash(row.number * 7 + self.changes) % 4):
            await asyncio.sleep(0)
        self.changes += 1
        if row.operation == "truncate":
            self.rows.clear()
            return
        names = [column.name for column in row.relation.columns]
        old, new = (image and dict(zip(names, image, strict=True)) for image in row.images())
        if change.before is not None and change.before["big"] is None:
            self.wrong.append(f"a false null in {change.before}")
        if change.key.keys() != (set() if self.shape.primary == "none" and self.key != ["g"] else {*self.key}):
            self.wrong.append(f"the key is {change.key}")
        before = self.rows.pop(self.key_of(old or new), {})
        if new is not None:
            self.rows[self.key_of(new)] = {n: before.get(n, v) if v is UNCHANGED else v for n, v in new.items()}
            if self.decoded.setdefault(repr(new), repr(change.after)) != repr(change.after):
                self.wrong.append(f"{change.after} was {self.decoded[repr(new)]} before")

    def key_of(self, row):
        return tuple(row[name] for name in self.key)

    async def compare(self, sql):
        await caught_up(sql)
        names = await sql.fetchval(_NAMES, self.shape.table, ["", "s"] if self.shape.version >= 18 else [""])
        output = io.BytesIO()
        async with sql.transaction():
            await sql.execute("set local search_path = pg_catalog")
            await sql.copy_from_query(f"select {', '.join(names)} from public.{self.shape.table}", output=output)
        lines = output.getvalue().splitlines()
        table = [dict(zip(names, map(_unescaped, line.split(b"\t")), strict=True)) for line in lines]
        assert not self.wrong, self.wrong[0]
        assert self.rows.keys() == {*map(self.key_of, table)}, f"{len(self.rows)} rows for {len(table)}"
        for row in table:
            found = self.rows[self.key_of(row)]
            assert found.keys() - {"spare"} == row.keys() - {"spare"}  # older rows keep a dropped column
            for name, text in row.items():
                assert found[name] == text, f"{name} of row {row['g']}: {found[name]!r:.80} for {text!r:.80}"


def _unescaped(text):
    if text == b"\\N":
        return None
    return re.sub(rb"\\(.)", lambda found: {b"n": b"\n", b"t": b"\t"}.get(found[1], found[1]), text)


async def _try_table(server, sql, shape, counts):
    mirror, copied = Mirror(shape), shape.primary != "none"

    @subscriber(Wal(shape.name, snapshot=copied, shards=shape.shards), ordered_by="key", workers=4, attempts=1)
    async def handle(change: Change, message: Message) -> None:
        await mirror.apply(change, message.body)

    async def write(count):
        for _ in range(count):
            await sql.execute(shape.write())
            await asyncio.sleep(shape.random.random() * 0.005)

    await sql.execute(shape.ddl())
    if shape.refusal:
        with pytest.raises(BrokerRefused, match=shape.refusal) as caught:
            async with app_of(server, handle).running():
                pass
        assert not await made(sql)
        if shape.hopeless:
            assert "`" not in str(caught.value)
            counts["refused"] += 1
            return
        counts["advised"] += 1
        await sql.execute(advised(caught.value))
    if copied:
        await sql.execute(shape.insert(1, ROWS))
    async with app_of(server, handle).running():
        try:
            if copied:
                await eventually(mirror.begun.is_set, 60)
            await sql.execute(shape.alteration())
        finally:
            mirror.altered.set()
        if not copied:
            await sql.execute(shape.insert(1, ROWS))
        await write(25)
        if copied:
            done = "select count(*) = $2 from streamfw.table_copy where finished and table_name = $1"
            await eventually(lambda: sql.fetchval(done, shape.name, shape.shards), 60)
        await write(3)
        await mirror.compare(sql)
        names = ", ".join(await sql.fetchval(_NAMES, shape.table, [""]))
        await sql.execute(
            f"create temp table kept on commit drop as select {names} from {shape.table}; delete from {shape.table}; "
            f"insert into {shape.table} ({names}) table kept"
        )
        await mirror.compare(sql)
    counts["changes"] += mirror.changes


async def tables_run(server, seeds):
    """Try one table per seed in an empty database. Return counts, or raise for the first one that goes wrong."""
    counts = Counter(tables=len(seeds))
    sql = await server.connect(server_settings=dict(VALUE_FORMATS))
    try:
        await sql.execute(PRELUDE)
        for seed in seeds:
            shape = Shape(seed, sql.get_server_version().major)
            try:
                with mock.patch.object(copier, "_MAX_CHUNK_ROWS", 9):
                    await _try_table(server, sql, shape, counts)
            except BaseException as error:
                error.add_note(f"seed {seed}, {shape}")
                raise
            finally:
                await drop_slots(sql)
            for name in await made(sql):
                await sql.execute(f"drop publication {name}")
            await sql.execute(f"drop table {shape.table}")
    finally:
        await sql.close()
    assert counts["refused"] <= 1 + len(seeds) // 12, counts
    return counts
