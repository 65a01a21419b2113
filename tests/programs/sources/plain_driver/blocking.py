"""A shop on psycopg. Each order has a habit of code that was written for a connection of its own."""

import contextlib
from typing import Annotated

import psycopg
from psycopg.rows import dict_row
from psycopg.sql import SQL
from psycopg.types.json import JsonbDumper
from psycopg.types.string import TextLoader

from streamfw import App, SyncPublisher, current_connection, subscriber

NOTICE = "do $$ begin raise notice 'hello'; end $$"
notices: list[object] = []
kept: list[psycopg.Connection] = []


def store(entry: str) -> None:
    current_connection().execute("insert into entry values (%s)", [entry])


@subscriber("orders", transactional=True, attempts=1, workers=1)
def sell(habit: str, conn: psycopg.Connection, receipts: Annotated[SyncPublisher[str], "receipts"]) -> None:
    assert current_connection() is conn
    conn.execute(NOTICE)
    assert (notices, conn.prepare_threshold) == ([], 5)
    assert conn.execute("select 1").fetchone() == (1,)
    store(habit)
    receipts.publish(habit, using=conn)
    match habit:
        case "commit":
            conn.commit()
            conn.close()
        case "commit and fail":
            with conn:
                conn.execute("commit")
            raise ValueError("out of stock")
        case "hidden commit":
            with contextlib.suppress(psycopg.Error):
                psycopg.ClientCursor(conn).execute("commit")
        case "rollback":
            conn.rollback()
        case "close":
            conn.close()
        case "read and rollback":
            conn.commit()
            conn.execute("select count(*) from entry")
            conn.execute("delete from entry where false")
            conn.rollback()
            conn.execute("select 1")
            conn.close()
        case "function and close":
            conn.commit()
            conn.execute("select store('undone')")
            conn.close()
        case "publish and close":
            conn.commit()
            receipts.publish("undone", using=conn)
            conn.close()
        case "publish and rollback":
            conn.commit()
            receipts.publish("undone")
            conn.rollback()
        case "other work and rollback":
            conn.commit()
            conn.execute("set local jit = off")
            conn.rollback()
        case "swallowed error":
            conn.commit()
            try:
                int(habit)
            except ValueError:
                conn.rollback()
        case "publish in stream":
            with contextlib.closing(conn.cursor().stream("select generate_series(1, 3)")) as rows:
                for _ in rows:
                    receipts.publish("undone")
        case "publish in copy":
            with conn.cursor().copy("copy entry from stdin"):
                receipts.publish("undone")
        case "publish in pipeline":
            with conn.pipeline():
                receipts.publish("undone")
        case "caught error":
            with contextlib.suppress(psycopg.Error):
                conn.execute("select 1 / 0")
        case "savepoints":
            with contextlib.suppress(psycopg.Error), conn.transaction():
                store("undone")
                receipts.publish("undone")
                conn.execute("select 1 / 0")
            with conn.transaction(force_rollback=True):
                receipts.publish("undone", using=conn)
            with conn.transaction():
                store("kept")
        case "settings":
            conn.row_factory = dict_row
            conn.adapters.register_loader("int4", TextLoader)
            conn.adapters.register_dumper(dict, JsonbDumper)
            conn.execute(SQL("select {}").format({"a": 1}))
            conn.add_notice_handler(notices.append)
            conn.add_notify_handler(notices.append)
            conn.prepare_threshold = 0
            conn.execute(NOTICE)
            assert notices.pop()
            conn.execute(t"set search_path = {'nowhere':i}")
            kept.append(conn)
        case "earlier connection":
            kept[0].execute("select")


@subscriber("receipts", transactional=True)
def confirm(habit: str, conn: psycopg.Connection) -> None:
    with conn.cursor().copy("copy entry from stdin") as copy:
        copy.write_row([f"receipt: {habit}"])


app = App(sell, confirm, name="shop")
