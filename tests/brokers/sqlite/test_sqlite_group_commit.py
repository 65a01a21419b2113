"""Writes that wait together share a commit, and fail alone."""

import asyncio
import threading

import pytest

from streamfw.errors import BrokerError
from streamfw_sqlite.database import SqliteDatabase
from streamfw_sqlite.group_commit import COMMIT
from streamfw_sqlite.settings import Settings

TABLES = """
create table parent (id integer primary key);
create table sold (id integer primary key, parent references parent deferrable initially deferred);
create trigger refuse before insert on sold when new.id < 0 begin select raise(rollback, 'negative'); end"""


async def written_together(file, works):
    """Queue the works while the writer is busy. Return their results or errors, and the number of commits."""
    file.script(TABLES)
    database, statements, queued = SqliteDatabase(Settings(path=str(file.path)), lambda: None), [], threading.Event()
    writer = database.write_lock.writer
    try:
        await writer.call(lambda: writer.connection.set_trace_callback(statements.append))
        waits = [writer.call(queued.wait), *map(database.write_lock.write, works)]
        queued.set()
        _, *answers = await asyncio.gather(*waits, return_exceptions=True)
    finally:
        await database.close()
    return answers, sum(COMMIT.startswith(one.strip()) for one in statements)


def selling(number, parent=None):
    async def work(session):
        await session.run("insert into sold values (?, ?)", [number, parent])
        return (await session.rows("select count(*) from sold"))[0][0]

    return work


async def test_waiting_writes_share_a_commit_in_their_order(file):
    answers, commits = await written_together(file, map(selling, range(10)))
    assert (answers, commits) == ([*range(1, 11)], 2)
    assert file.column("select id from sold") == [*range(10)]


@pytest.mark.parametrize("place", [0, 1, 3])
@pytest.mark.parametrize("bad", [selling("text"), selling(-1), selling(9, 404)], ids=["insert", "rollback", "commit"])
async def test_an_error_reaches_only_its_own_write(file, bad, place):
    works = [selling(1), selling(2), selling(3)]
    works.insert(place, bad)
    answers, _ = await written_together(file, works)
    assert isinstance(answers.pop(place), BrokerError)
    assert answers == file.column("select id from sold") == [1, 2, 3]


async def test_a_failed_write_is_undone_and_not_repeated(file):
    errors = [ValueError("only once")]

    async def failing(session):
        await selling(9)(session)
        if errors:
            raise errors.pop()

    (first, error, last), _ = await written_together(file, [selling(1), failing, selling(2)])
    assert (first, str(error), last) == (1, "only once", 2)
    assert file.column("select id from sold") == [1, 2]
