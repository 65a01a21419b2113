"""Routes from the names of messages to a service's tables."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Final, TypeAlias

import msgspec

from streamfw.broker import REPLY_PREFIX, Subscription
from streamfw.brokerkit.option_errors import refuse
from streamfw.contracts.broadcasts import BROADCAST_PREFIX
from streamfw.contracts.optional import Contract
from streamfw.errors import PublishError
from streamfw.message import ON_DEAD_LETTER, Outgoing

from .options import QueueTable

__all__ = ["Answers", "FindsTables", "Reader", "RoutesTables", "TableRoutes"]

Answers: TypeAlias = Sequence[PublishError | None]
_INTERNAL: Final = (REPLY_PREFIX, BROADCAST_PREFIX, ON_DEAD_LETTER, "outbox.", "schedule.")
_PUBLISHED: Final = ("queue", "due", "priority", "key", "headers", "message_id", "created")


class Reader(msgspec.Struct, frozen=True):
    """The rows of one name, as commands see them: those of a subscription, or of a route whose subscriber is unknown.
    `is_pattern`: the names are in the table's column for them."""

    name: str
    table: QueueTable
    group: str = "(table)"
    dead_letter: str | None = None
    ordered: bool = False
    is_pattern: bool = False


def _reader(one: Subscription) -> Reader | None:
    if not isinstance(one.source, QueueTable):
        return None
    return Reader(one.name, one.source, one.group, one.listed_at, one.ordered_by is not None)


def _routed(name: str, table: QueueTable) -> Reader:
    return Reader(name, msgspec.structs.replace(table, name=name), dead_letter=f"{name}.dead")


class TableRoutes:
    """The tables of one broker, by name. Exact names come first, and then `fnmatch` patterns in their order. Patterns
    never match reply inboxes, broadcasts, the outbox, schedules, or names that end in ``.dead``.

    `routes`: tables, or their options as a mapping. Raises `ValueError` for mistakes in them.
    """

    def __init__(self, routes: Mapping[str, QueueTable] | None = None) -> None:
        try:
            self.given = msgspec.convert({} if routes is None else routes, dict[str, QueueTable], strict=False)
        except msgspec.ValidationError as error:
            raise ValueError(f"routes: names or patterns with a QueueTable each are needed: {error}") from None
        refuse([f"routes[{name!r}]: {one}" for name, table in self.given.items() for one in table.mistakes()])
        self._patterns = {name: table for name, table in self.given.items() if not set(name).isdisjoint("*?[")}
        self._exact = {name: table for name, table in self.given.items() if name not in self._patterns}
        self._subscribed: dict[tuple[str, str], Reader] = {}
        self.has_tables = bool(self.given)  # an attribute, so that a publish can read it without a call

    def __bool__(self) -> bool:
        return self.has_tables

    def table_of(self, name: str) -> QueueTable | None:
        """Return the table for messages to `name`. None: the broker's standard table."""
        if name in self._exact or name.startswith(_INTERNAL) or name.endswith(".dead"):
            return self._exact.get(name)
        return next((table for pattern, table in self._patterns.items() if fnmatchcase(name, pattern)), None)

    def add(self, table: QueueTable) -> str | None:
        """Route the name of a subscriber's or publisher's table to it. Return why that is impossible."""
        known = self._exact.get(table.name, table)
        roles = {role: column for role, column in known.roles.items() if role in _PUBLISHED}
        if known.table != table.table:
            return f"{table.name!r} leads to the tables {known.table!r} and {table.table!r}: give one another name="
        for role, column in (("payload", known.payload), *roles.items()):
            if table.roles.get(role, column if role in roles else None) != column:
                return f"{table.name!r} leads to table {table.table!r} with two different {role}=: make them the same"
        if None not in (known.status, table.status) and known.status_pending != table.status_pending:
            return f"{table.name!r} leads to table {table.table!r} with two status_pending=: give one another name="
        merged = msgspec.structs.replace(table, **roles)
        if table.status is None:
            merged = msgspec.structs.replace(merged, status=known.status, status_pending=known.status_pending)
        self._exact[table.name] = merged
        self.has_tables = True
        return None

    def note(self, subscription: Subscription) -> None:
        """Remember the group and the dead letters of a subscription to a table."""
        if (reader := _reader(subscription)) is not None:
            self._subscribed[reader.name, reader.group] = reader

    def readers(self, subscriptions: Sequence[Subscription] = ()) -> list[Reader]:
        """Return the known subscriptions to tables and these, and the routes to other rows."""
        given = {(one.name, one.group): one for one in map(_reader, subscriptions) if one is not None}
        found = list((self._subscribed | given).values())
        for name, table in (*self._exact.items(), *self._patterns.items()):
            if any(one.table.table == table.table and (not table.queue or one.name == name) for one in found):
                continue
            if name not in self._patterns:
                found.append(_routed(name, table))
            else:
                found.append(Reader(name, table, is_pattern=True) if table.queue else _routed(table.name, table))
        return found

    def matching(self, pattern: Reader, names: Sequence[str], others: Sequence[Reader]) -> list[Reader]:
        """Return a reader for each of the `names` in a table that its `pattern` leads there, and the `others` lack."""
        known = {one.name for one in others}
        first = {name: next((one for one in self._patterns if fnmatchcase(name, one)), None) for name in names}
        return [_routed(name, pattern.table) for name in names if name not in known and first[name] == pattern.name]

    def reader_for(self, subscription: Subscription) -> Reader | None:
        """Return the reader with the name and the group of a subscription. None: it has no table of the service."""
        for reader in (*self.readers([subscription]), self.reader_of(subscription.name)):
            if reader is not None and (reader.name, reader.group) == (subscription.name, subscription.group):
                return reader
        return None

    def reader_of(self, name: str) -> Reader | None:
        """Return the reader of the rows that were published to `name`, or whose table has this name."""
        known = next((one for one in self.readers() if one.name == name and not one.is_pattern), None)
        table = self.table_of(name) or next((one for one in self.given.values() if one.name == name), None)
        return known or (None if table is None else _routed(name, table))

    def dying_at(self, dead_letter: str) -> list[Reader]:
        """Return the readers whose dead letters are at this name."""
        usual = self.reader_of(dead_letter.removesuffix(".dead"))
        return [one for one in dict.fromkeys([*self.readers(), usual]) if one and one.dead_letter == dead_letter]

    def mistakes(self, subscription: Subscription) -> Iterator[str]:
        """Yield the names at which a subscriber would miss messages because of a route."""
        name = subscription.name
        dead = subscription.dead_letter
        if not isinstance(subscription.source, QueueTable) and (table := self.table_of(name)):
            yield f"messages to {name!r} go to table {table.table!r}: subscribe to that QueueTable, or change the route"
        if dead is not None and (table := self.table_of(dead)):
            yield f"dead letters follow no route, and {dead!r} leads to table {table.table!r}: change dead_letter="

    async def divided(
        self,
        messages: Sequence[Outgoing],
        standard: Callable[[Sequence[Outgoing]], Awaitable[Answers]],
        own: Callable[[QueueTable, Sequence[Outgoing]], Awaitable[Answers]],
    ) -> list[PublishError | None]:
        """Store messages with one call per table, one after another. Return one answer per message."""
        if len(messages) == 1:
            table = self.table_of(messages[0].name)
            return list(await (standard(messages) if table is None else own(table, messages))) or [None]
        tables = {name: self.table_of(name) for name in {message.name for message in messages}}
        places: dict[QueueTable | None, list[int]] = {}
        for place, message in enumerate(messages):
            places.setdefault(tables[message.name], []).append(place)
        answers: list[PublishError | None] = [None] * len(messages)
        for table, some in places.items():
            part = [messages[place] for place in some]
            for place, answer in zip(some, await (standard(part) if table is None else own(table, part)), strict=False):
                answers[place] = answer
        return answers


class FindsTables(Contract):
    """For a connection to a database that may have a service's tables."""

    @abstractmethod
    async def has_table(self, table: QueueTable) -> bool:
        """Return whether the database has this table. Raises `BrokerError` if the server is unreachable."""


class RoutesTables:
    """For a broker that publishes into a service's tables. An app adds those of its subscribers and publishers."""

    routes: TableRoutes
