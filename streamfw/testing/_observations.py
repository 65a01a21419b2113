"""Observations of an app for a test: received and published messages, and assertions about them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar, overload

from streamfw.app import App
from streamfw.brokerkit.option_errors import near
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.brokerkit.own_tables.publishing import ROWS
from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.codec import Codec, JsonCodec, decoded
from streamfw.errors import NotRunning
from streamfw.message import CONTENT_TYPE
from streamfw.outcome import Ack, DeadLetter, Drop, Outcome, Retry
from streamfw.util.conversions import member_value
from streamfw.vocabulary.app_argument import require_app
from streamfw.vocabulary.switch import Switch

from ._records import Published, Received, Sent, Watched

if TYPE_CHECKING:
    from typing_extensions import TypeForm


T = TypeVar("T")
Who: TypeAlias = "Callable[..., object] | Switch | str"
"""A handler or switch, its name, or the name that it subscribes to."""
ANYTHING: Final = object()
"""Any payload."""


class Observations(ABC):
    """The records of `TestApp` and `SyncTestApp`. They can also be read after the app has ended."""

    _A_SETTLE = "an `await tb.settle()`"  # for errors
    app: App
    _watched: list[Watched]
    _routes: dict[str, TableRoutes]

    def __init__(self, app: App) -> None:
        kit = type(self).__name__
        require_app(app, kit, f"write {kit}(app) with the App that has your handlers, or {kit}(App(ship)) for one")
        self.app = app
        self._cleared_sent = 0
        self._cleared_entries: dict[Watched, int] = {}

    def clear(self) -> None:
        """Forget what was published and received so far, so that later assertions count from here.

        Messages that wait stay in their queues, and errors of handlers are still raised.
        """
        self._require_observed()
        self._cleared_sent = len(self._sent())
        self._cleared_entries = {one: len(one.entries) for one in self._watched}

    # -- looking

    @overload
    def received(self, who: Who) -> list[Received[Any]]: ...
    @overload
    def received(self, who: Who, kind: type[T]) -> list[Received[T]]: ...
    @overload
    def received(self, who: Who, kind: TypeForm[T]) -> list[Received[T]]: ...
    def received(self, who: Who, kind: Any = None) -> list[Received[Any]]:
        """Return what subscribers received, in order. Each attempt is one entry, and so is each message of a batch.

        `who` is a handler, its name, or a name that it subscribes to (in any group). The value has the type of the
        handler's annotation, or of `kind`. Raises `LookupError` if `who` matches no subscriber.
        """
        who = member_value(who)
        found: list[Received[Any]] = []
        for one in self._called(who):
            source = one.built.subscription.source
            codec = one.built.declaration.codec or self._codec
            codec = ROWS if isinstance(source, QueueTable) and source.payload is None else codec
            decode = None if kind is None else codec.decoder(kind)
            for entry in one.entries[self._cleared_entries.get(one, 0) :]:
                if not one.was_for(who, entry):
                    continue
                value = entry.value if decode is None else decoded(decode, entry.message.body)
                found.append(Received(value, entry.message, entry.outcome, entry.error, one.where_of(entry)))
        return found

    @overload
    def dead_letters(self, who: Who) -> list[Received[Any]]: ...
    @overload
    def dead_letters(self, who: Who, kind: type[T]) -> list[Received[T]]: ...
    @overload
    def dead_letters(self, who: Who, kind: TypeForm[T]) -> list[Received[T]]: ...
    def dead_letters(self, who: Who, kind: Any = None) -> list[Received[Any]]:
        """Return those of `received` that became dead letters. The reason is ``outcome.reason``."""
        received = self.received(who) if kind is None else self.received(who, kind)
        return [one for one in received if isinstance(one.outcome, DeadLetter)]

    @overload
    def published(self, name: str) -> list[Published[Any]]: ...
    @overload
    def published(self, name: str, kind: type[T]) -> list[Published[T]]: ...
    @overload
    def published(self, name: str, kind: TypeForm[T]) -> list[Published[T]]: ...
    def published(self, name: str, kind: Any = None) -> list[Published[Any]]:
        """Return what handlers, the app and the test have published to `name`, in order, without dead letters.

        The value is decoded as `kind`, by default as plain values (dict, list, text, numbers).
        """
        self._require_observed()
        name = member_value(name)
        decode = self._codec_of(name).decoder(Any if kind is None else kind)
        return [
            Published(decoded(decode, message.body), message, broker)
            for broker, message in self._sent_since_clear()
            if message.name == name
        ]

    # -- asserting

    def assert_acked(self, who: Who, *, times: int | None = None) -> list[Received[Any]]:
        """Assert that `times` deliveries (None: at least one) were acknowledged. Return them."""
        __tracebackhide__ = True
        return self._assert_ended(who, Ack, "acknowledged", times, "")

    def assert_retried(self, who: Who, *, times: int | None = None) -> list[Received[Any]]:
        """Assert that `times` deliveries (None: at least one) were to be retried. Return them."""
        __tracebackhide__ = True
        return self._assert_ended(who, Retry, "retried", times, "")

    def assert_dropped(self, who: Who, *, times: int | None = None) -> list[Received[Any]]:
        """Assert that `times` deliveries (None: at least one) were discarded. Return them."""
        __tracebackhide__ = True
        return self._assert_ended(who, Drop, "dropped", times, "")

    def assert_dead_lettered(self, who: Who, *, times: int | None = None, reason: str = "") -> list[Received[Any]]:
        """Assert that `times` deliveries (None: at least one) became dead letters, with `reason` in their reason.
        Return them."""
        __tracebackhide__ = True
        return self._assert_ended(who, DeadLetter, "put to the dead letter", times, reason)

    def assert_published(
        self, name: str, payload: object = ANYTHING, *, times: int | None = None
    ) -> list[Published[Any]]:
        """Assert that `times` messages (None: at least one) were published to `name`. With a payload, only messages
        equal to it count, decoded as its type. Return them."""
        __tracebackhide__ = True
        name = member_value(name)
        everything = self.published(name)
        found = everything
        what = ""
        if payload is not ANYTHING:
            found = [one for one in self._decodable(name, type(payload)) if one.value == payload]
            what = f" equal to {payload!r}"
        if not _enough(len(found), times):
            names = ", ".join(dict.fromkeys(repr(message.name) for _, message in self._sent_since_clear())) or "nothing"
            raise AssertionError(
                f"{len(found)} messages{what} were published to {name!r}, not {_wanted(times)}"
                f"{_listed(everything, f'there was nothing else; published to were: {names}')}"
            )
        return found

    def _assert_ended(
        self, who: Who, kind: type[Outcome], words: str, times: int | None, reason: str
    ) -> list[Received[Any]]:
        __tracebackhide__ = True
        who = member_value(who)
        received = self.received(who)
        found = [
            one
            for one in received
            if isinstance(one.outcome, kind) and (not reason or reason in getattr(one.outcome, "reason", ""))
        ]
        if not _enough(len(found), times):
            where = " and ".join(where for one in self._called(who) for where in one.meant_by(who))
            because = f" with {reason!r} in the reason" if reason else ""
            raise AssertionError(
                f"{len(found)} deliveries to {where} were {words}{because}, not {_wanted(times)}"
                f"{_listed(received, f'it received nothing; was there {self._A_SETTLE}?')}"
            )
        return found

    # -- finding

    @abstractmethod
    def _sent(self) -> list[Sent]:
        """Return all published messages, in order."""

    def _sent_since_clear(self) -> list[Sent]:
        return self._sent()[self._cleared_sent :]

    @property
    def _codec(self) -> Codec:
        codec: Codec = getattr(self.app, "_codec")  # noqa: B009
        return codec

    def _codec_of(self, name: str) -> Codec:
        first = [(broker, message) for broker, message in self._sent_since_clear() if message.name == name][:1]
        if first and first[0][1].headers.get(CONTENT_TYPE) == "application/json" != self._codec.content_type:
            return JsonCodec()  # `Finished`
        tables = [self._routes[broker].table_of(name) for broker, _ in first if broker in self._routes]
        return ROWS if any(table and table.payload is None for table in tables) else self._codec

    def _require_observed(self) -> None:
        if not hasattr(self, "_routes"):
            raise NotRunning(f"this {type(self).__name__} was not entered: use it in a `with` block")

    def _called(self, who: Who) -> list[Watched]:
        self._require_observed()
        found = [one for one in self._watched if one.meant_by(who)]
        if not found:
            names = [one.built.declaration.name for one in self._watched]
            handlers = [getattr(d.handler, "__name__", "") for one in self._watched for d, _ in one.built.handlers]
            known = near(who if isinstance(who, str) else "", [name for name in (*handlers, *names) if name])
            raise LookupError(f"the app has no subscriber {who!r}{known}")
        return found

    def _decodable(self, name: str, kind: type[Any]) -> list[Published[Any]]:
        decode = self._codec_of(name).decoder(kind)
        found: list[Published[Any]] = []
        for one in self.published(name):
            try:
                found.append(Published(decoded(decode, one.message.body), one.message, one.broker))
            except Exception:  # another type, so it is not equal
                continue
        return found


def _enough(count: int, times: int | None) -> bool:
    return count > 0 if times is None else count == times


def _wanted(times: int | None) -> str:
    return "at least one" if times is None else str(times)


def _listed(records: Sequence[object], nothing: str) -> str:
    if not records:
        return f"; {nothing}"
    lines = [f"\n  {record}" for record in records[:20]]
    return ":" + "".join(lines) + (f"\n  and {len(records) - 20} more" if len(records) > 20 else "")
