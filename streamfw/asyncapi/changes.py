"""Finds the changes between two documents of an app that break other services."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from .compatibility import Comparison
from .reading import Document, DocumentError, Message, Operation, Schema


def breaking_changes(old: object, new: object) -> list[str]:
    """Return a sentence for each change that breaks the services that read from the app or publish to it.

    Operations are matched by broker and name, so renaming a handler or a class changes nothing. Raises `DocumentError`.
    """
    try:
        return list(dict.fromkeys(_Versions(Document(old), Document(new)).changes()))
    except RecursionError:
        raise DocumentError("it is nested too deeply, or contains itself") from None


class _Versions:
    def __init__(self, old: Document, new: Document) -> None:
        self._old = old
        self._new = new

    def changes(self) -> Iterator[str]:
        for (action, broker, name), before in sorted(self._old.places.items()):
            sent = action == "send"
            now = self._new.places.get((action, broker, name)) if sent else self._new.subscribers(broker, name)
            place = repr(name) if broker == "default" else f"{name!r} on broker {broker!r}"
            if not now:
                found = ["the app no longer publishes there" if sent else "the app no longer subscribes to it"]
            else:
                found = list(
                    self._sending(before, now)
                    if sent
                    else self._receiving(name, self._old.subscribers(broker, name), now)
                )
            yield from (f"{'readers of' if sent else 'publishers to'} {place}: {text}" for text in found)

    def _sending(self, before: Sequence[Operation], now: Sequence[Operation]) -> Iterator[str]:
        old = [message for one in before for message in self._old.messages(one)]
        return self._messages(old, [message for one in now for message in self._new.messages(one)], sent=True)

    def _receiving(self, name: str, before: Sequence[Operation], now: Sequence[Operation]) -> Iterator[str]:
        ways = sorted({_way_in(one, name) for one in now})
        for way in sorted({_way_in(one, name) for one in before}.difference(ways)):
            yield f"the app now reads {' and '.join(ways)} (before: {way})"
        yield from self._accepted_messages(before, now)
        routes = {route for one in now for route in one.routes}
        for route in (route for one in before for route in one.routes if route not in routes):
            yield f"the key {route.key!r} of exchange {route.exchange!r} no longer leads there"
        yield from self._replies(before, now)

    def _accepted_messages(self, before: Sequence[Operation], now: Sequence[Operation]) -> Iterator[str]:
        """If both versions have a switch, its messages are compared case by case."""
        compared = now
        if any(one.case for one in before) and any(one.case for one in now):
            yield from self._cases(before, now)
            compared = [one for one in now if one.case is None]
        for accepted in _by_subscriber(self._new, compared):
            yield from self._accepting(_by_subscriber(self._old, before), accepted)

    def _replies(self, before: Sequence[Operation], now: Sequence[Operation]) -> Iterator[str]:
        old = [message for one in before for message in self._old.messages(one.reply)]
        old_cases = [one.case for one in before if one.case]
        asked = [one for one in now if not (one.case and old_cases) or one.case in old_cases]  # not the added cases
        new = [message for one in asked for message in self._new.messages(one.reply)]
        if old and not new:
            yield "the app no longer replies"
        elif old:
            yield from (f"in the reply, {text}" for text in self._messages(old, new, sent=True))

    def _accepting(self, before: Sequence[Sequence[Message]], accepted: Sequence[Message]) -> list[str]:
        """Every subscriber gets every message, so publishers already satisfied each of the old ones."""
        return min((list(self._messages(old, accepted, sent=False)) for old in before), key=len)

    def _cases(self, before: Sequence[Operation], now: Sequence[Operation]) -> Iterator[str]:
        for case in (one.case for one in before if one.case):
            old = [self._old.messages(one) for one in before if one.case == case]
            new = [self._new.messages(one) for one in now if one.case == case]
            if not new:
                yield f"the app no longer has the case {case.name!r} by {case.by}"
            for accepted in new:
                yield from (f"in the case {case.name!r}, {text}" for text in self._accepting(old, accepted))

    def _messages(self, old: Sequence[Message], new: Sequence[Message], *, sent: bool) -> Iterator[str]:
        """Yield the problems of each written message with the closest one that is read."""
        old = _as_unions(old)
        new = _as_unions(new)
        for written in new if sent else old:
            pairs = [(read, written) if sent else (written, read) for read in (old if sent else new)]
            yield from min((self._message(*pair, sent=sent) for pair in pairs), key=len)

    def _message(self, old: Message, new: Message, *, sent: bool) -> list[str]:
        comparison = Comparison(self._old, self._new, sent=sent)
        # Every header is text, so one that is read as plain text takes what any other type took.
        texts = {name: one for name, one in new.headers.properties.items() if one == Schema(type="string")}
        headers = old.headers if sent else replace(old.headers, properties=old.headers.properties | texts)
        found = comparison.problems(headers, new.headers, "headers")
        if not sent and self._new.resolved(new.payload).format == "binary":
            return found  # bytes take every body
        before = old.content_type or self._old.content_type
        now = new.content_type or self._new.content_type
        if before != now:
            found.append(f"the content type is now {now} (before: {before})")
        if old.decoded is not None and new.decoded is not None:
            found += comparison.problems(old.decoded, new.decoded, "payload")
        return found + comparison.problems(old.payload, new.payload, "payload")


def _by_subscriber(document: Document, operations: Sequence[Operation]) -> list[list[Message]]:
    """Return the messages that each subscriber accepts. Cases count together, like the members of a union."""
    plain = [document.messages(one) for one in operations if one.case is None]
    of_cases = [message for one in operations if one.case for message in document.messages(one)]
    return [*plain, of_cases] if of_cases else plain


def _way_in(operation: Operation, name: str) -> str:
    """Describe where publishers must put a message. Objects of one name but of different kinds are not connected."""
    source = operation.source
    if source.table is not None:
        return f"the {'changes of the table' if source.type == 'Wal' else 'table'} {source.table!r}"
    if source.type in ("RabbitQueue", "Stream") and all(route.exchange != name for route in operation.routes):
        return "a queue of this name"
    return f"a {source.type}" if source.type in ("Channel", "Log") else "the plain name"


def _as_unions(messages: Sequence[Message]) -> list[Message]:
    """Join the messages that differ only in their payload, so that they compare like the members of a union."""
    groups: list[tuple[Message, list[Schema]]] = []
    for message in messages:
        rest = replace(message, payload=Schema())
        if (payloads := next((found for other, found in groups if other == rest), None)) is None:
            groups.append((rest, [message.payload]))
        else:
            payloads.append(message.payload)
    return [replace(rest, payload=found[0] if len(found) == 1 else Schema(any_of=found)) for rest, found in groups]
