"""Connects to brokers that may be away when the app starts, because a store takes their messages meanwhile.

As at any start, nothing is published to such a broker before the app's own groups exist there. Only the lifespan can,
because it comes before the subscribers.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Collection
from functools import partial

from streamfw.broker import Connection
from streamfw.brokerkit.backoff import backoff
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError, BrokerUnavailable

from .reachability import Arrival, Reachability

logger = logging.getLogger("streamfw")


class LateBrokers:
    """Adds to `connections`. `join` starts the subscribers of a broker that comes after the start. `failed` is called
    with an error that retrying cannot solve. `wait`: the seconds that a publish waits for its broker."""

    def __init__(
        self,
        connections: dict[str, Connection],
        join: Callable[[str], Awaitable[None]],
        failed: Callable[[BaseException], None],
        wait: float | None = None,
    ) -> None:
        self._wait = wait
        self._states: dict[str, Reachability] = {}
        self._connections = connections
        self._join = join
        self._failed = failed
        self._troubles: dict[str, Trouble] = {}
        self._connecting: dict[str, asyncio.Task[None]] = {}
        self._is_joining = False
        self._tasks = Supervisor()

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
        trouble = Trouble(logger, f"connecting to {what}")
        self._troubles[name] = trouble
        away: asyncio.Future[None] = loop.create_future()
        self._states[name] = reachability
        reachability.arrival = None  # of an earlier run
        self._hold(name)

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

        task = self._tasks.call(f"connecting to {what}", keep_trying())
        self._connecting[name] = task
        task.add_done_callback(lambda _: None if self._is_joining else self._release(name))
        seconds = None if deadline is None else max(0.0, deadline - loop.time()) / 2
        await asyncio.wait([task, away], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()

    def _hold(self, name: str) -> None:
        self._states[name].arrival = self._states[name].arrival or Arrival(partial(self._reason, name), self._wait)

    def _release(self, name: str) -> None:
        if (arrival := self._states[name].arrival) is not None:
            self._states[name].arrival = None
            arrival.over.set()

    def _reason(self, name: str) -> str:
        if name in self._connections:
            return f"broker {name!r} has answered, but its subscribers have not started yet"
        return self._troubles[name].text or f"broker {name!r} has not answered yet"

    def raise_if_away(self, name: str) -> None:
        """Raise the reason why a broker has no connection, if it is one of these."""
        if (task := self._connecting.get(name)) is not None:
            if task.done() and not task.cancelled():
                task.result()
            raise BrokerUnavailable(self._reason(name))

    async def wait_for_all(self, deadline: float | None) -> bool:
        """Wait for the brokers that are away. Return whether there was one, and all have come before `deadline`."""
        away = [task for task in self._connecting.values() if not task.done()]
        if not away:
            return False
        logger.warning("the app's lifespan needs a broker that is away, so the start waits for that broker")
        seconds = None if deadline is None else max(0.0, deadline - asyncio.get_running_loop().time())
        _, pending = await asyncio.wait(away, timeout=seconds)
        return not pending

    def started(self, connected: Collection[str]) -> None:
        """Note that the app has started with the subscribers of these brokers."""
        for name in self._connecting:
            if name in connected:
                self._release(name)
            else:
                self._hold(name)
                self._is_joining = True
                self._tasks.spawn(f"joining broker {name!r}", self._follow(name))

    async def _follow(self, name: str) -> None:
        try:
            await self._connecting[name]
            await self._join(name)
            self._release(name)
        except Exception as error:  # it would have ended the start
            self._give_up(name)
            self._failed(error)

    def _give_up(self, name: str) -> None:
        if (arrival := self._states[name].arrival) is not None:
            arrival.over.set()

    async def stop(self) -> None:
        """Give up the brokers that are still away."""
        for name in self._states:
            self._give_up(name)
        await self._tasks.cancel()
