"""Dumps of what each release has stored in SQLite and in Postgres, and their loading.

``python -m tests.releases.dumps COMMIT`` makes those of a release. The first line of a dump is a comment with JSON: the
time of the dump, and the ids that the programs need again. Loading moves all times, so a dump is always `AGE` old.
"""

import json
import lzma
import re
import sqlite3
import time
from contextlib import closing
from datetime import datetime, timedelta
from pathlib import Path

from tests.releases.history import RELEASES, releases_since

FOLDER = Path(__file__).parent
FIRST_RELEASES = {"sqlite": "364d440", "postgres": "b6f9a05"}
AGE = 120  # seconds. Leases and retries are over by then, and no delay of an hour is.

_YEAR = 365 * 86400
_TIMESTAMP = re.compile(r"(?<=')\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(\.\d+)?\+00(?=')")
# The whole seconds or the microseconds since 1970.
_NUMBER = re.compile(r"(?<![\w.'])(\d{10}|\d{16})(?!\w)")
# The digits of a blob of SQLite or Postgres.
_BLOB = re.compile(r"(?:(?<=X')|(?<='\\x))[0-9a-fA-F]+(?=')")


def kinds_of(commit):
    return [kind for kind, first in FIRST_RELEASES.items() if commit in releases_since(first)]


def path_of(commit, kind):
    if kind == "sqlite":
        return FOLDER / f"{RELEASES[commit]}.0-sqlite.sql"
    return FOLDER / f"{RELEASES[commit]}.0-postgres.sql.xz"  # its functions make it ten times as long


def write(commit, kind, sql, sets):
    facts = {"made": int(time.time()), "sets": sets}
    content = f"-- {json.dumps(facts)}\n{sql}".encode()
    path = path_of(commit, kind)
    if path.suffix == ".xz":
        content = lzma.compress(content)
    path.write_bytes(content)


def read(commit, kind):
    """Return the statements of a dump with its times moved, and the ids of its sets of jobs."""
    path = path_of(commit, kind)
    content = path.read_bytes()
    if path.suffix == ".xz":
        content = lzma.decompress(content)
    first_line, _, sql = content.decode().partition("\n")
    facts = json.loads(first_line.removeprefix("--"))
    return with_moved_times(sql, facts["made"], int(time.time()) - AGE), facts["sets"]


def with_edited_rows(sql, edit):
    """Apply `edit` to the text of each row of a dump, and to the content of each blob in it."""

    def edit_blob(match):
        content = bytes.fromhex(match[0]).decode("latin-1")
        return edit(content).encode("latin-1").hex()

    lines = []
    for line in sql.split("\n"):
        if line.startswith("INSERT INTO "):
            lines.append(_BLOB.sub(edit_blob, edit(line)))
        else:
            lines.append(line)
    return "\n".join(lines)


def with_moved_times(sql, made, wanted):
    """Return the dump as if it had been made at `wanted`. A number is a time if it is within a year of `made`."""
    seconds = wanted - made

    def move_timestamp(match):
        return str(datetime.fromisoformat(match[0]) + timedelta(seconds=seconds))

    def move_number(match):
        number = int(match[0])
        for per_second in (1, 10**6):
            if abs(number / per_second - made) < _YEAR:
                return str(number + seconds * per_second)
        return match[0]

    return with_edited_rows(sql, lambda text: _NUMBER.sub(move_number, _TIMESTAMP.sub(move_timestamp, text)))


def load_sqlite(commit, path):
    """Create the database at `path`, and return the ids of its sets of jobs."""
    sql, sets = read(commit, "sqlite")
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(sql)
    return sets


async def load_postgres(commit, database):
    """The same for an empty database of Postgres."""
    sql, sets = read(commit, "postgres")
    connection = await database.connect()
    try:
        await connection.execute(sql)
    finally:
        await connection.close()
    return sets
