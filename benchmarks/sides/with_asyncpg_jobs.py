"""The loop on asyncpg. It keeps each row as the record of its job."""

from . import with_asyncpg
from .work import Work

MARK_DONE = "update job set is_done = true where id = any($1::bigint[]) and token = $2"


async def consume(work: Work) -> None:
    await with_asyncpg.consume(work, MARK_DONE)
