"""A shop on psycopg. Each order has a habit of code that was written for a connection of its own."""

import contextlib
from typing import Annotated

import psycopg
from psycopg.rows import dict_row

from streamfw import App, SyncPublisher, current_connection, subscriber

kept: list[psycopg.Connection] = []


def store(entry: str) -> None:
    current_connection().execute("insert into entry values (%s)", [entry])


@subscriber("orders", transactional=True, attempts=1, workers=1)
def sell(habit: str, conn: psycopg.Connection, receipts: Annotated[SyncPublisher[str], "receipts"]) -> None:
    assert current_connection() is conn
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
            conn.execute(t"set search_path = {'nowhere':i}")
            kept.append(conn)
        case "earlier connection":
            kept[0].execute("select")


@subscriber("receipts", transactional=True)
def confirm(habit: str, conn: psycopg.Connection) -> None:
    with conn.cursor().copy("copy entry from stdin") as copy:
        copy.write_row([f"receipt: {habit}"])


app = App(sell, confirm, name="shop")
