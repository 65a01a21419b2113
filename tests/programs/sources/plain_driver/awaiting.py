"""A shop on async psycopg. Each order has a habit of code that was written for a connection of its own."""

import contextlib
from typing import Annotated

import psycopg
from psycopg.rows import dict_row
from psycopg.sql import SQL
from psycopg.types.json import JsonbDumper
from psycopg.types.string import TextLoader

from streamfw import App, Publisher, current_connection, subscriber
from streamfw.unit_of_work import after_commit

NOTICE = "do $$ begin raise notice 'hello'; end $$"
notices: list[object] = []
kept: list[psycopg.AsyncConnection] = []


async def store(entry: str) -> None:
    await current_connection().execute("insert into entry values (%s)", [entry])


@subscriber("orders", transactional=True, attempts=1, workers=1)
async def sell(habit: str, conn: psycopg.AsyncConnection, receipts: Annotated[Publisher[str], "receipts"]) -> None:
    assert current_connection() is conn
    await conn.execute(NOTICE)
    assert (notices, conn.prepare_threshold) == ([], 5)
    assert await (await conn.execute("select 1")).fetchone() == (1,)
    await store(habit)
    await receipts.publish(habit, using=conn)
    match habit:
        case "commit":
            await conn.commit()
            await conn.close()
        case "commit and fail":
            async with conn:
                await conn.execute("commit")
            raise ValueError("out of stock")
        case "hidden commit":
            with contextlib.suppress(psycopg.Error):
                await psycopg.AsyncClientCursor(conn).execute("commit")
        case "rollback":
            await conn.rollback()
        case "close":
            await conn.close()
        case "read and rollback":
            await conn.commit()
            await conn.execute("select count(*) from entry")
            await conn.execute("delete from entry where false")
            await conn.rollback()
            await conn.execute("select 1")
            await conn.close()
        case "function and close":
            await conn.commit()
            await conn.execute("select store('undone')")
            await conn.close()
        case "publish and close":
            await conn.commit()
            await receipts.publish("undone", using=conn)
            await conn.close()
        case "publish and rollback":
            await conn.commit()
            await receipts.publish("undone")
            await conn.rollback()
        case "other work and rollback":
            await conn.commit()
            await after_commit(print)
            await conn.rollback()
        case "swallowed error":
            await conn.commit()
            try:
                int(habit)
            except ValueError:
                await conn.rollback()
        case "publish in stream":
            async with contextlib.aclosing(conn.cursor().stream("select generate_series(1, 3)")) as rows:
                async for _ in rows:
                    await receipts.publish("undone")
        case "publish in copy":
            async with conn.cursor().copy("copy entry from stdin"):
                await receipts.publish("undone")
        case "publish in pipeline":
            async with conn.pipeline():
                await receipts.publish("undone")
        case "caught error":
            with contextlib.suppress(psycopg.Error):
                await conn.execute("select 1 / 0")
        case "savepoints":
            with contextlib.suppress(psycopg.Error):
                async with conn.transaction():
                    await store("undone")
                    await receipts.publish("undone")
                    await conn.execute("select 1 / 0")
            async with conn.transaction(force_rollback=True):
                await receipts.publish("undone", using=conn)
            async with conn.transaction():
                await store("kept")
        case "settings":
            conn.row_factory = dict_row
            conn.adapters.register_loader("int4", TextLoader)
            conn.adapters.register_dumper(dict, JsonbDumper)
            await conn.execute(SQL("select {}").format({"a": 1}))
            conn.add_notice_handler(notices.append)
            conn.add_notify_handler(notices.append)
            conn.prepare_threshold = 0
            await conn.execute(NOTICE)
            assert notices.pop()
            await conn.execute(t"set search_path = {'nowhere':i}")
            kept.append(conn)
        case "earlier connection":
            await kept[0].execute("select")


@subscriber("receipts", transactional=True)
async def confirm(habit: str, conn: psycopg.AsyncConnection) -> None:
    async with conn.cursor().copy("copy entry from stdin") as copy:
        await copy.write_row([f"receipt: {habit}"])


app = App(sell, confirm, name="shop")
