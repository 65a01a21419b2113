"""Each way to choose a tenant's schema whose text alone does not tell how long that lasts."""

import psycopg
from sqlalchemy import func, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from visits import OPTIONS

from streamfw import App, subscriber
from streamfw_postgres import Transaction

type Visit = tuple[str, bool | None]  # the way, and whether its setting is local. None: it sets nothing.


def insert(visit: Visit) -> str:
    return f"insert into visit (who) values ('{visit[0]} {visit[1]}')"


@subscriber("asyncpg", **OPTIONS)
async def with_asyncpg(visit: Visit, db: Transaction) -> None:
    if (is_local := visit[1]) is not None:
        await db.execute("select set_config('search_path', $1, $2)", "acme", is_local)
    await db.execute(insert(visit))


@subscriber("prepared", **OPTIONS)
async def with_prepared_statement(visit: Visit, db: Transaction) -> None:
    if visit[1]:
        await (await db.prepare("select set_config('search_path', $1, true)")).fetch("acme")
    elif visit[1] is not None:
        await (await db.prepare("select set_config('search_path', $1, $2)")).fetch("acme", False)
    await db.execute(insert(visit))


@subscriber("async_session", **OPTIONS)
async def with_async_session(visit: Visit, session: AsyncSession) -> None:
    if (is_local := visit[1]) is not None:
        await session.execute(select(func.set_config("search_path", "acme", is_local)))
    await session.execute(text(insert(visit)))


@subscriber("raw", **OPTIONS)
def with_raw_connection(visit: Visit, session: Session) -> None:
    if (is_local := visit[1]) is not None:
        session.connection().connection.cursor().execute("select set_config('search_path', %s, %s)", ["acme", is_local])
    session.execute(text(insert(visit)))


@subscriber("client_cursor", **OPTIONS)
def with_client_cursor(visit: Visit, conn: psycopg.Connection) -> None:
    if (is_local := visit[1]) is not None:
        psycopg.ClientCursor(conn).execute(f"set {'local' * is_local} search_path to %s", ["acme"])
    conn.execute(insert(visit))


app = App(
    with_asyncpg, with_prepared_statement, with_async_session, with_raw_connection, with_client_cursor, name="tenants"
)
