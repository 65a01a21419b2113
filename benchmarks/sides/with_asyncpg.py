"""A loop on asyncpg with leases. Two readers let the client and the server work at once. It renews no lease."""

import asyncio
import secrets

import asyncpg
import msgspec

from .work import CLAIM, PATIENCE, Work

# A claim writes a new version of each row, so the table is tuned as streamfw's is. The fill factor leaves room for that
# version on the same page, which spares the indexes. The message id makes the row of a real order as large as ours.
# Without it, the row is just below the size from which Postgres compresses, and each claim copies 2 KB.
TABLE = """
create table job (
  id bigint generated always as identity primary key, is_done boolean not null default false,
  token bigint not null default 0, leased_until timestamptz not null default '-infinity',
  message_id text not null default gen_random_uuid(), body bytea not null) with (fillfactor = 50);
create index on job (id) where not is_done"""
# Each statement is planned once, and reads an index.
SESSION = {"plan_cache_mode": "force_generic_plan", "enable_seqscan": "off", "enable_bitmapscan": "off"}
LEASE = f"""
update job set token = $1, leased_until = now() + interval '{PATIENCE} s' where id = any(array(
  select id from job where not is_done and leased_until < now() order by id limit $2 for no key update skip locked))
returning id, body"""
DELETE = "delete from job where id = any($1::bigint[]) and token = $2"
POLL = 0.1  # seconds


async def fill(work: Work) -> None:
    connection = await asyncpg.connect(work.plan.url)
    await connection.execute(TABLE)
    for chunk in work.chunks():
        bodies = [msgspec.json.encode(payload) for payload in chunk]
        await connection.execute("insert into job (body) select unnest($1::bytea[])", bodies)


async def claim(connection: asyncpg.Connection, count: int) -> tuple[int, list[asyncpg.Record]]:
    """Wait for rows, and return them with the token of their lease."""
    token = secrets.randbits(62)
    while not (rows := await connection.fetch(LEASE, token, count)):  # noqa: ASYNC110 - nobody notifies
        await asyncio.sleep(POLL)
    return token, rows


async def consume(work: Work, finish: str = DELETE) -> None:
    async def read() -> None:
        connection = await asyncpg.connect(work.plan.url, server_settings=SESSION)
        while True:
            token, rows = await claim(connection, CLAIM)
            async with handlers:
                await work.handle_all([row["body"] for row in rows], work.decode)
            await connection.execute(finish, [row["id"] for row in rows], token)

    handlers = asyncio.Lock()
    await asyncio.gather(read(), read())
