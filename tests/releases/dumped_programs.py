"""The `storing` programs of the dumps, which all use one database: ``dumped_programs.py COMMIT KIND URL``.

As a program, it fills that database, and prints the ids that `open_all` needs.
"""

import asyncio
import json
import socket
import sys
from importlib import import_module
from typing import NamedTuple

from tests.releases.history import releases_since


class Program(NamedTuple):
    first_release: str
    module: str
    function: str
    arguments: tuple[str, ...] = ()
    kinds: tuple[str, ...] = ("sqlite", "postgres")


# They store in this order, and open in the reverse one. So no relay meets the rows of `outbox` before its own does.
PROGRAMS = {
    "pauses": Program("d2b1d6aa", "storing_in_a_store", "pauses"),
    "refunds": Program("1a03d5db", "storing_in_a_store", "refunds"),
    "jobs": Program("2c68d70f", "storing_in_a_store", "jobs"),
    "switches": Program("e040d05c", "storing", "switches", ("switched",)),
    "retries in a log": Program("364d440", "storing", "retries", ("retried-log", "postgres-log"), ("postgres",)),
    "retries": Program("364d440", "storing", "retries", ("retried", "")),
    "a log": Program("364d440", "storing", "queues", ("log", "postgres-log"), ("postgres",)),
    "queues": Program("b6f9a05", "storing", "queues", ("queue",)),
    "held": Program("d5b3f259", "storing_in_a_store", "held"),
    "outbox": Program("2c68d70f", "storing_in_a_store", "outbox", ("same app",)),
}


def programs_of(commit, kind):
    """Return the names of the programs in a release's dump."""
    return [name for name, one in PROGRAMS.items() if kind in one.kinds and commit in releases_since(one.first_release)]


async def run(name, store, url, **options):
    program = PROGRAMS[name]
    module = import_module(f"tests.releases.{program.module}")  # the first releases cannot import all of them
    async with asyncio.timeout(100):
        return await getattr(module, program.function)(store, url, *program.arguments, **options)


async def store_all(commit, kind, url):
    """Return the ids of the sets of jobs."""
    results = {}
    for name in programs_of(commit, kind):
        results[name] = await run(name, True, url)
    return results.get("jobs")


async def open_all(names, url, sets):
    """Return what each of these programs finds, by its name."""
    found = {}
    for name in reversed(names):
        if name == "jobs":
            found[name] = await run(name, False, url, sets=sets)
        else:
            found[name] = await run(name, False, url)
    return found


if __name__ == "__main__":
    socket.gethostname = lambda: "released"  # records of jobs and leases name their host
    print(json.dumps(asyncio.run(store_all(*sys.argv[1:]))))
