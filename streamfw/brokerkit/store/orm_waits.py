"""Watches an ORM while it lends a connection and takes it back, when the store does not hold that connection.

Theory of operation
    The store wraps both steps in an `OrmWatch`, and the ORM's side reports what it waits for. A wait for a full pool is
    not reported, so it lasts as long as the pool allows. If a reported wait outlasts the store's timeout:

        a round trip    such as a ping cannot be long, like the store's own statements. Its connection is ended.
        a statement     of the user's listener or hook may be long. Its connection is ended only on the server's proof.
        connecting      has no connection to end yet.

    Health fails while a worker still cannot get its connection, or the end of a connection has not freed it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Literal, ParamSpec, TypeAlias, TypeVar

from streamfw.contracts.store.watch import SilenceCheck

P = ParamSpec("P")
T = TypeVar("T")
Wait: TypeAlias = Literal["round trip", "listener", "hook", "connecting"]
Proof: TypeAlias = Callable[[object, Callable[[], bool]], Awaitable[bool]]
_WATCH: ContextVar[OrmWatch | None] = ContextVar("streamfw_orm_watch", default=None)


class OrmWatch:
    """A context manager. `end` ends the connection of a driver. `is_silent` asks the server about one, if it can."""

    uses = 0
    running = 0
    wait: tuple[Wait | None, object] = (None, None)

    def __init__(self, silence: SilenceCheck, end: Callable[[object], None], is_silent: Proof | None = None) -> None:
        self._silence = silence
        self._end = end
        self._is_silent = is_silent

    def __enter__(self) -> None:
        self._token = _WATCH.set(self)
        self._silence.add(self, self._probe)

    def __exit__(self, *_: object) -> None:
        self.running = 0
        self._silence.remove(self)
        _WATCH.reset(self._token)

    def current_wait(self) -> object:
        """Return the number of the reported wait, or None if the ORM does not wait."""
        return self.uses if self.running else None

    async def _probe(self, still_waits: Callable[[], bool]) -> None:
        kind, driver = self.wait
        is_lost = kind == "round trip"
        if kind in ("listener", "hook") and self._is_silent is not None:
            is_lost = await self._is_silent(driver, still_waits)
        if not still_waits():
            return
        if is_lost:
            self.wait = "connecting", None
            self._end(driver)
        elif kind != "hook":  # the supervisor shows this error in health until the wait is over
            raise TimeoutError(
                "a worker has waited for the ORM's connection for longer than command_timeout, and cannot be freed: "
                "give the ORM's driver a timeout for connecting, check its listeners, or restart the process"
            )


def report_wait(kind: Wait | None, driver: object = None) -> None:
    """Note what the ORM waits for from now on, and on which connection. Does nothing outside of an `OrmWatch`."""
    if (watch := _WATCH.get()) is not None:
        watch.uses += 1
        watch.wait = kind, driver
        watch.running = int(kind is not None)


def as_round_trip(send: Callable[[T], object], connection: T) -> object:
    """Return ``send(connection)``, and report it. `connection` is that of a driver, or SQLAlchemy's wrapper of one."""
    if (watch := _WATCH.get()) is None:
        return send(connection)
    before = watch.wait
    if before[0] in ("listener", "hook"):  # the user's own commit may be long
        return send(connection)
    report_wait("round trip", getattr(connection, "driver_connection", connection))
    try:
        return send(connection)
    finally:
        report_wait(*before)


def with_orm_watch(function: Callable[P, T]) -> Callable[P, T]:
    """Return `function` so that it reports to the current watch from another thread or context."""
    watch = _WATCH.get()

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        token = _WATCH.set(watch)
        try:
            return function(*args, **kwargs)
        finally:
            _WATCH.reset(token)

    return call
