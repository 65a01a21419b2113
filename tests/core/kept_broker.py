"""A broker whose messages outlive a command, and commands on it."""

import asyncio
import itertools
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import ClassVar

import pytest
from typer.testing import CliRunner

from streamfw.broker import Broker, Connection
from streamfw.cli.commands import make_program
from streamfw.config import brokers as config
from streamfw.errors import BrokerUnavailable
from streamfw.memory.broker import MemoryBroker
from streamfw.message import Message, Outgoing

__all__ = ["KeptBroker", "Run", "kept", "kept_url", "put", "runner"]

_numbers = itertools.count()


class KeptBroker(Broker):
    """A memory broker as another package might register it: its messages are kept in this process, beyond commands."""

    capabilities = MemoryBroker.capabilities
    stores: ClassVar[dict[str, MemoryBroker]] = {}

    def __init__(self, url: str, *, max_body: int = 1000) -> None:
        super().__init__(url)
        self._store = self.stores.setdefault(url, MemoryBroker(max_body=max_body))

    def exemptions_of(self, subscription):
        return self._store.exemptions_of(subscription)

    def new_connection(self) -> Connection:
        if self.url.endswith("away"):
            raise BrokerUnavailable(f"{self.describe()} does not answer")
        return self._store.new_connection()


Run = Callable[..., tuple[int, str, str]]


@contextmanager
def kept_url(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the URL of a new `KeptBroker`. Commands run in `directory`."""
    point = EntryPoint("kept", f"{__name__}:KeptBroker", "streamfw.brokers")
    schemes = {**config.schemes(), "kept": point}
    monkeypatch.setattr(config, "schemes", lambda: schemes)
    monkeypatch.chdir(directory)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("COLUMNS", "200")  # so that no cell is wrapped
    for variable in ("STREAMFW_CONFIG", "STREAMFW_BROKERS__DEFAULT__URL"):
        monkeypatch.delenv(variable, raising=False)
    name = f"kept://user:hidden@{next(_numbers)}"
    yield name
    KeptBroker.stores.pop(name, None)


def runner() -> Run:
    """Return a function that runs a command and returns its exit code, standard output and standard error."""
    cli = CliRunner()

    def run(*arguments: str, stdin: bytes | str = b"") -> tuple[int, str, str]:
        result = cli.invoke(make_program(arguments[0]), list(arguments), catch_exceptions=False, input=stdin)
        assert "hidden" not in result.output
        return result.exit_code, result.stdout, result.stderr

    return run


def kept(url: str, name: str) -> Sequence[Message]:
    """What waits at a name."""

    async def look() -> Sequence[Message]:
        async with KeptBroker(url).connect() as connection:
            return await (await connection.dead_letters(name)).list()

    return asyncio.run(look())


def put(url: str, *messages: Outgoing) -> None:
    async def publish() -> None:
        async with KeptBroker(url).connect() as connection:
            assert not await connection.publish(messages)

    asyncio.run(publish())
