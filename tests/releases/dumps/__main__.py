"""Lets releases store data in SQLite and in the embedded Postgres, and writes their dumps. It needs git's history."""

import argparse
import json
import os
import re
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import quote

from tests.releases.history import HERE, OLDEST, RELEASES, ROOT, Release
from tests.services import postgres

from . import kinds_of, path_of, with_edited_rows, write

# SQLite keeps these settings in the file, and `iterdump` leaves them out.
PRAGMAS = ["page_size", "auto_vacuum", "journal_mode", "application_id", "user_version"]


def fill(release, kind, url, **variables):
    return json.loads(release.then(HERE / "dumped_programs.py", release.name, kind, url, **variables))


def without_folder(sql, folder):
    """Replace the database's folder, which is part of the address that a set of jobs stores."""
    as_path = re.escape(str(folder))
    in_url = re.escape(quote(str(folder), safe=""))
    pattern = re.compile(f"{as_path}|{in_url}", re.IGNORECASE)
    return with_edited_rows(sql, lambda text: pattern.sub("released", text))


def dump_of_sqlite(release):
    path = release.working_directory / "released.db"
    sets = fill(release, "sqlite", f"sqlite:///{path}")
    lines = []
    with closing(sqlite3.connect(path)) as connection:
        for pragma in PRAGMAS:
            (value,) = connection.execute(f"pragma {pragma}").fetchone()
            lines.append(f"PRAGMA {pragma} = {value};")
        lines.extend(connection.iterdump())
    return without_folder("\n".join(lines) + "\n", release.working_directory), sets


def dump_of_postgres(release, server, database):
    if release.name == OLDEST:  # it does not read this option in a URL
        sets = fill(release, "postgres", database.dsn, STREAMFW_BROKERS__DEFAULT__AUTO_MIGRATE="true")
    else:
        sets = fill(release, "postgres", f"{database.dsn}&auto_migrate=true")
    command = [server.binaries / "pg_dump", "--no-owner", "--inserts", "--encoding=UTF8", database.dsn]
    lines = subprocess.check_output(command, text=True).splitlines(keepends=True)
    only_for_psql = ("\\restrict ", "\\unrestrict ")
    sql = "".join(line for line in lines if not line.startswith(only_for_psql))
    return without_folder(sql, database.sockets), sets


def refuse_traces(sql, *paths):
    """End the program if the dump names this machine or a path on it, as text or in a blob."""
    for trace in [f"{socket.gethostname()}:", f"{socket.gethostname()}-", *map(str, paths)]:
        if trace in sql or trace.encode().hex() in sql.lower():
            sys.exit(f"The dump contains {trace!r}. Change the program that stores it, in dumped_programs.py.")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.releases.dumps", description=__doc__)
    parser.add_argument("commits", nargs="+", choices=RELEASES, metavar="COMMIT", help="a key of RELEASES")
    commits = parser.parse_args().commits

    directory = postgres.run_directory(f"dumps-{os.getpid()}")
    with postgres.own(postgres.NEWEST, directory) as server, postgres.Databases(server.facts, "released") as databases:
        for commit in commits:
            for kind in kinds_of(commit):
                with TemporaryDirectory() as temporary:
                    release = Release(commit, Path(temporary))
                    if kind == "sqlite":
                        sql, sets = dump_of_sqlite(release)
                    else:
                        sql, sets = dump_of_postgres(release, server, databases.create())
                refuse_traces(sql, ROOT, Path(temporary).name, directory.name, sys.base_prefix)
                write(commit, kind, sql, sets)
                print(path_of(commit, kind).relative_to(ROOT), flush=True)


main()
