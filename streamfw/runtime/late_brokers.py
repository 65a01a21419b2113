"""Connects to brokers that may be away when the app starts, because a store takes their messages meanwhile."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Collection

from streamfw.broker import Connection
from streamfw.brokerkit.backoff import backoff
from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerError, BrokerUnavailable

from .reachability import Reachability

__all__ = ["LateBrokers"]

logger = logging.getLogger("streamfw")


class LateBrokers:
    """Adds to `connections`. `join` starts the subscribers of a broker that comes after the start. `failed` is called
    with an error that retrying cannot solve."""

    def __init__(
        self,
        connections: dict[str, Connection],
        join: Callable[[str], Awaitable[None]],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._connections, self._join, self._failed = connections, join, failed
        self._troubles: dict[str, Trouble] = {}
        self._connecting: dict[str, asyncio.Task[None]] = {}
        self._joining: list[asyncio.Task[None]] = []

    async def connect(
        self,
        name: str,
        what: str,
        connect: Callable[[], Awaitable[Connection]],
        reachability: Reachability,
        deadline: float | None,
    ) -> None:
        """Wait for the first try, at most for half of the time until `deadline`, and go on in the background."""
        loop = asyncio.get_running_loop()
        trouble = self._troubles[name] = Trouble(logger, f"connecting to {what}")
        away: asyncio.Future[None] = loop.create_future()

        async def keep_trying() -> None:
            for tries in itertools.count():
                try:
                    self._connections[name] = await connect()
                    break
                except BrokerError as error:
                    if not error.transient:
                        raise
                    trouble.failed(error)
                    reachability.publish_failed(error)
                if not tries:
                    away.set_result(None)
                await asyncio.sleep(min(backoff(tries), 5.0))
            trouble.worked()
            reachability.publish_worked()

        task = self._connecting[name] = asyncio.create_task(keep_trying(), name=what)
        seconds = None if deadline is None else max(0.0, deadline - loop.time()) / 2
        await asyncio.wait([task, away], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()

    def raise_if_away(self, name: str) -> None:
        """Raise the reason why a broker has no connection, if it is one of these."""
        if (task := self._connecting.get(name)) is not None:
            if task.done() and not task.cancelled():
                task.result()
            raise BrokerUnavailable(self._troubles[name].text or f"broker {name!r} has not answered yet")

    def started(self, connected: Collection[str]) -> None:
        """Note that the app has started with the subscribers of these brokers."""
        self._joining = [asyncio.create_task(self._follow(name)) for name in self._connecting if name not in connected]

    async def _follow(self, name: str) -> None:
        try:
            await self._connecting[name]
            await self._join(name)
        except Exception as error:  # it would have ended the start
            self._failed(error)

    async def stop(self) -> None:
        """Give up the brokers that are still away."""
        if tasks := [*self._joining, *self._connecting.values()]:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
