"""Stores messages in a transaction that is already open: a handler's, or the caller's own."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol, TypeAlias

from streamfw.brokerkit.own_tables import QueueTable
from streamfw.errors import BrokerError, PublishError, Rejected, Unavailable, Unroutable
from streamfw.message import Outgoing, Placed

from .encoding import Item, columns, prepared, text_mistake
from .publisher import failure
from .statements import PublishStatements

Fetch: TypeAlias = Callable[[str, Sequence[Any]], Awaitable[Any]]
"""Executes a statement with parameters $1, $2, .. in the transaction and returns its only value, or None."""


class TableStore(Protocol):
    """Stores messages in the tables that their routes lead to."""

    async def store(self, fetch: Fetch, table: QueueTable, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        """Like `TransactionStore.store`."""


class TransactionStore:
    """Stores messages with `fetch`. `register` makes a queue known. If it does that outside the transaction, its locks
    do not last until the commit."""

    def __init__(
        self, statements: PublishStatements, max_body: int, fetch: Fetch, register: Callable[[str], Awaitable[object]]
    ) -> None:
        self._sql = statements
        self._max_body = max_body
        self._fetch = fetch
        self._register = register

    async def store(self, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        """Store messages with one statement. Return one answer per message. Messages that the table cannot store are
        refused beforehand, so the transaction stays usable. Errors of the database are raised as they are."""
        if (values := single_values(messages, self._max_body)) and await self._fetch(self._sql.publish_single, values):
            return [None]
        answers: list[PublishError | None] = [None] * len(messages)
        for index, message in enumerate(messages):
            if message.unique is not None:
                answers[index] = await store_unique(self._fetch, self._sql.publish_unique, message, self._max_body)
        for kept in (True, False):
            items: list[Item] = []
            places: list[int] = []
            for index, message in enumerate(messages):
                if message.kept is kept and message.unique is None:
                    answers[index], content = prepared(message, self._max_body)
                    if answers[index] is None:
                        items.append((message, content))
                        places.append(index)
            if items:
                for place, error in zip(places, await self._stored(items, kept), strict=True):
                    answers[place] = error
        return answers

    async def _stored(self, items: list[Item], kept: bool) -> list[PublishError | None]:
        unknown = await self._insert(items, kept)
        refused: dict[str, BrokerError] = {}
        if unknown and kept:
            for name in unknown:
                try:
                    await self._register(name)
                except BrokerError as error:
                    refused[name] = error
            again = [item for item in items if item[0].name in unknown and item[0].name not in refused]
            unknown = [*refused, *(await self._insert(again, kept) if again else ())]
        return [
            None if message.name not in unknown else self._answer(message, refused.get(message.name))
            for message, _ in items
        ]

    @staticmethod
    def _answer(message: Outgoing, error: BrokerError | None) -> PublishError:
        if error is not None:
            return failure(message, error)
        if not message.kept:
            return Unroutable("nobody has subscribed to it", name=message.name, message_id=message.message_id)
        why = "its queue was created after this transaction had begun, which cannot see it: try the transaction again"
        return Unavailable(why, name=message.name, message_id=message.message_id)

    async def _insert(self, items: list[Item], kept: bool) -> Sequence[str]:
        """Insert the messages. Return the unknown queues, whose messages were not stored."""
        sql = self._sql.publish_in_transaction if kept else self._sql.publish_unkept
        names = [m.name for m, _ in items]
        delays = [m.delay for m, _ in items]
        unknown: Sequence[str] = await self._fetch(sql, (names, *columns(items), delays, list(dict.fromkeys(names))))
        return unknown or ()


def single_values(messages: Sequence[Outgoing], max_body: int) -> tuple[object, ...] | None:
    """Return the values for `publish_single`, which costs less than the other statements, if it suits these."""
    if len(messages) != 1:
        return None
    message = messages[0]
    if message.unique is not None or message.delay or message.priority or not message.kept:
        return None
    error, content = prepared(message, max_body)
    return None if error else (*content, message.name)


async def store_unique(
    fetch: Fetch, sql: str, message: Outgoing, max_body: int, alone: bool = False
) -> PublishError | None:
    """Store a message with a unique key, and note in `Outgoing.unique` what was done. Return an error if the table
    cannot store it. `alone`: no transaction is open."""
    unique = message.unique
    assert unique is not None
    error, content = prepared(message, max_body)
    if error is not None:
        return error
    if mistake := text_mistake(unique.key):
        return Rejected(f"unique_key: {mistake}", name=message.name, message_id=message.message_id)
    values = (message.name, unique.key, unique.if_waiting, unique.window)
    placed = await fetch(sql, (*values, *content, message.priority, message.delay, alone, message.kept))
    if placed is None:
        return Unroutable("nobody has subscribed to it", name=message.name, message_id=message.message_id)
    unique.placed = Placed(*placed[:2])
    unique.replaced = tuple(placed[2:])
    return None
