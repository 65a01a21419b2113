"""The way of one message in `architecture.md`: an order takes it on each broker, under a profiler."""

import ast
import os
import re
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import asyncpg
import pytest

from streamfw import App, Backoff, subscriber
from tests.helpers import eventually

from .blocks import ROOT

PAGE = (ROOT / "docs/project/architecture.md").read_text()
WAY = PAGE.partition("\n## The way of one message\n")[2].partition("\n## Diagnostics\n")[0]
BROKERS = {"postgres": "Postgres", "kafka": "Kafka", "rabbit": "RabbitMQ"}


class Function(NamedTuple):
    file: Path
    name: str


def file_of(path):
    return ROOT / path if path.startswith(("streamfw_", "tests/")) else ROOT / "streamfw" / path


def steps_on(broker):
    rows = re.findall(r"^\| ([\w, ]+) \| `(.+?)` \| `(.+?)` \|", WAY, re.MULTILINE)
    return [Function(file_of(path), name) for brokers, path, name in rows if brokers == "all" or broker in brokers]


def names_in(file):
    """Return the qualified names of a file's functions and methods."""
    names = set()
    for node in ast.parse(file.read_text()).body:
        if isinstance(node, ast.ClassDef):
            names |= {f"{node.name}.{member.name}" for member in node.body if hasattr(member, "name")}
        elif hasattr(node, "name"):
            names.add(node.name)
    return names


@contextmanager
def following(steps):
    """Yield the steps that have not run yet. A step counts only after the one before it."""
    remaining = list(steps)

    def on_event(frame, event, _):
        if event != "call" or not remaining:  # a coroutine that resumes is a call too
            return
        code = frame.f_code
        if code.co_qualname == remaining[0].name and Path(code.co_filename) == remaining[0].file:
            del remaining[0]

    previous = sys.getprofile()
    sys.setprofile(on_event)
    try:
        yield remaining
    finally:
        sys.setprofile(previous)


def test_the_files_and_functions_exist():
    paths = re.findall(r"`([\w/]+\.py)`", WAY)
    assert [path for path in paths if not file_of(path).is_file()] == []

    steps = {step for broker in BROKERS.values() for step in steps_on(broker)}
    steps |= {Function(file_of(path), name) for name, path in re.findall(r"`([\w.]+)` in\s`([\w/]+\.py)`", WAY)}
    assert len(steps) > 20
    assert [step for step in steps if step.name not in names_in(step.file)] == []


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize("server", BROKERS)
async def test_an_order_passes_the_functions_in_their_sequence(request, migrated, database, server):
    queue = f"orders_{os.urandom(4).hex()}"
    attempts = []

    @subscriber(queue, backoff=Backoff(first=2))
    async def ship(order: int) -> None:
        attempts.append(order)
        if len(attempts) == 1:
            raise ValueError("the carrier is busy")

    if server == "postgres":
        app = App(ship, name=queue, broker=database.dsn)
    else:
        url = request.getfixturevalue(server).url + ("?create_topics=true" if server == "kafka" else "")
        app = App(ship, name=queue, brokers={"default": url, "db": database.dsn}, store="db")

    connection = await asyncpg.connect(database.dsn)
    try:
        async with app.running():
            with following(steps_on(BROKERS[server])) as remaining:
                async with connection.transaction():
                    await app.publish(queue, 7, using=connection)
                await eventually(lambda: len(attempts) == 2)
                await eventually(lambda: not remaining, message=remaining)  # a failure shows the list as it is then
    finally:
        await connection.close()
    assert attempts == [7, 7]
