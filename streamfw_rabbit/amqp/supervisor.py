"""Keeps a connection to RabbitMQ up, and replaces it when it ends.

Theory of operation
    `ConnectionSupervisor` works from `start` to `close`. Its task connects, waits until the connection ends, tells its
    listeners, and connects again. It restores nothing. Users of the lost connection are told (by `Channel.on_closed`,
    or as a listener). They ask `connected` for the next one and set up what they need, in their own order.

    Between attempts it waits for a random time, up to a fifth of the outage so far, but at least `backoff[0]` and at
    most `backoff[1]` seconds. So a server that was away briefly is found at once. After a long outage, clients do not
    all come back at the same moment. Several hosts are tried in turn, beginning with `best_first`.

    It gives up if its first connection is refused (`BrokerRefused`): wrong credentials, a missing vhost, or an invalid
    certificate. From then on `connected` raises that error. With several hosts, all of them must refuse, because some
    do while a change is being rolled out. Once the settings have worked, a refusal is an outage like any other, because
    a secret does not change on both sides at the same moment.

    A server that neither answers nor closes the connection is detected by its heartbeats
    (`ConnectionOptions.heartbeat`). If nothing arrives for twice that time, the connection is ended.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, TypeAlias

from streamfw.brokerkit.hosts import best_first, trying
from streamfw.brokerkit.secrets import SecretUnavailable
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed, BrokerError, BrokerRefused, BrokerUnavailable
from streamfw_rabbit.errors import Closed

from .channel import Channel
from .channel_base import told
from .connecting import ConnectionOptions, connect
from .connection import ServerConnection
from .declaring_channel import DeclaringChannel
from .fast_channel import is_available

__all__ = ["ConnectionOptions", "ConnectionSupervisor", "Listener", "ServerConnection"]

log = logging.getLogger("streamfw.rabbit")

Listener: TypeAlias = "Callable[[ServerConnection | None, Closed | None], None]"
"""Called with a new connection, or with None and the reason why the last one ended."""

# If a connection lived for a shorter time, it counts as part of the outage before it.
_STABLE: Final = 1.0
# The longest pause before the next attempt, as a share of the outage so far.
_SHARE: Final = 0.2
# After this many seconds without a connection it is logged again, and then after twice as many.
_TOLD: Final = 5.0


class ConnectionSupervisor:
    """Keeps one connection up. See the top of this module. `worked`: another connection has used these settings."""

    def __init__(self, options: ConnectionOptions, *, worked: bool = False, owner: Supervisor | None = None) -> None:
        if not options.hosts:
            raise ValueError("hosts: none is given")
        self.options = options
        self._worked = worked
        self.refused: BrokerRefused | None = None
        """What ended it for good."""
        self.locked_out: str | None = None
        """The last refusal or unreadable secret of this outage."""
        self.connects = 0
        """How many connections were made so far."""
        self.last_error: BrokerError | None = None
        """Why the last attempt, or the last epoch, ended; None while one is up."""
        self.blocked_changed: Callable[[bool, str], None] | None = None
        """Called when the server blocks publishers, and when it does no longer, with its reason."""
        self._current: ServerConnection | None = None
        self._listeners: list[Listener] = []
        self.tasks = owner or Supervisor()
        """The supervisor of the broker's connection, which outlasts `close`."""
        self._connecting = self.tasks.child()
        self._closed = False
        self._changed: asyncio.Future[None] | None = None
        self._down = 0.0  # seconds without a connection in this outage
        self._told = 0.0  # when to log it again
        self._host = options.hosts.index(best_first(options.hosts)[0])
        self._refusals: dict[tuple[str, int], BrokerRefused] = {}  # by host, since its last other answer
        self._disposing = self.tasks.child()
        self._fast = options.transport == "fast" or (options.transport == "auto" and is_available())

    # Using the connection

    def start(self) -> None:
        """Start connecting in a new task."""
        if not self._connecting.tasks and self.refused is None:
            self._connecting.spawn(f"keeping connection {self.options.name!r} up", self._supervise())

    @property
    def current(self) -> ServerConnection | None:
        """The open connection, or None between two connections."""
        connection = self._current
        return connection if connection is not None and connection.closed is None else None

    async def connected(self, timeout: float) -> ServerConnection:
        """Return the open connection, or wait up to `timeout` seconds for the next one.

        Raises `BrokerRefused` if there will be none, `BrokerUnavailable` with the last reason after the timeout, and
        `BrokerClosed` after `close`.
        """
        try:
            async with asyncio.timeout(timeout):
                while (connection := self.current) is None:
                    self._check()
                    if self._changed is None:
                        self._changed = asyncio.get_running_loop().create_future()
                    await asyncio.shield(self._changed)
        except TimeoutError:
            raise BrokerUnavailable(f"not connected within {timeout:g} s: {self.describe()}") from self.last_error
        return connection

    def _check(self) -> None:
        if self._closed:
            raise BrokerClosed("the connection to RabbitMQ was closed")
        if self.refused is not None:
            raise type(self.refused)(str(self.refused)) from self.refused

    async def channel(self, *, confirms: bool = False) -> Channel:
        """Open a channel on the current connection. With `confirms`, it can be used for publishing. Waits up to
        `ConnectionOptions.timeout` for the connection, and again for the channel. Raises like `connected`."""
        connection = await self.connected(self.options.timeout)
        return await connection.channel(confirms=confirms, timeout=self.options.timeout)

    @asynccontextmanager
    async def declarations(self, doing: str = "declaring") -> AsyncIterator[DeclaringChannel]:
        """An aiormq channel on the current connection, for declarations. It is closed afterwards. `doing` is used in
        error messages. Refusals are raised as described in `errors`."""
        connection = await self.connected(self.options.timeout)
        async with connection.declarations(doing) as channel:
            yield channel

    @asynccontextmanager
    async def on_own_connection(self, doing: str = "declaring") -> AsyncIterator[DeclaringChannel]:
        """Like `declarations`, on a separate connection. For requests that some servers answer by closing the
        *connection* (503, 540, or 541 for features that are not permitted any more)."""
        self._check()
        try:
            connection = await connect(
                dataclasses.replace(self.options, transport="aiormq"), self.host, 0, False, self.tasks
            )
        except BrokerRefused as error:
            if self._worked:
                raise BrokerUnavailable(str(error)) from error
            raise
        try:
            async with connection.declarations(doing) as channel:
                yield channel
        finally:
            await connection.close()

    def listen(self, listener: Listener) -> Callable[[], None]:
        """Call `listener` whenever a connection begins or ends. Call the returned function to stop that."""
        self._listeners.append(listener)

        def end() -> None:
            if listener in self._listeners:
                self._listeners.remove(listener)

        return end

    @property
    def blocked_since(self) -> float | None:
        """Since when the server accepts no publishes (loop time). None: it accepts them, or there is no connection."""
        connection = self.current
        return connection.blocked_since if connection is not None else None

    def describe(self) -> str:
        """Describe the state in one line, without credentials."""
        connection = self.current
        if connection is not None:
            blocked = (
                f", publishing is blocked: {connection.blocked_text}" if connection.blocked_since is not None else ""
            )
            return f"connected to {connection.where}{blocked}"
        if self._closed:
            return "closed"
        if self.refused is not None:
            return str(self.refused)
        if self.last_error is not None:
            return str(self.last_error)
        return f"connecting to {self.host[0]}:{self.host[1]}"

    async def close(self) -> None:
        """Close the connection for good. Channels are closed first, so that no settlement is lost. Never raises, and
        takes a few seconds at most."""
        self._closed = True
        await self._connecting.close()
        connection = self._current
        self._current = None
        if connection is not None:
            self._dispose(connection)
        await self._disposing.wait()
        self._wake()

    # Supervising

    async def _supervise(self) -> None:
        try:
            await self._keep_up()
        except Exception as error:
            # A bug. Callers must not wait for a connection that will never come.
            self.refused = BrokerRefused(f"supervising the connection failed: {error!r}")
            self._tell(None, None)
            raise

    async def _keep_up(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            try:
                connection = await self._next()
            except BrokerError as error:
                if isinstance(error, BrokerRefused) and not self._worked and self._all_refused():
                    self.refused = error
                    self._tell(None, None)
                    return
                if self._closed:  # aiormq has swallowed the cancellation
                    return
                self._note_failure(error)
                await asyncio.sleep(self._pause())
                self._down += loop.time() - began
                continue
            began = loop.time()
            self._up(connection)
            closed = await asyncio.shield(connection.ended)
            self._current = None
            if loop.time() - began > _STABLE:
                self._down = 0.0
            self.last_error = BrokerUnavailable(f"{connection.where}: {closed}")
            log.warning("RabbitMQ connection %r ended: %s", self.options.name, closed)
            self._tell(None, closed)
            self._note(connection, closed)
            self._dispose(connection)

    async def _next(self) -> ServerConnection:
        where = self.host
        self._host += 1
        self._refusals.pop(where, None)
        try:
            with trying(where):
                return await connect(self.options, where, self.connects + 1, self._fast, self.tasks)
        except BrokerRefused as error:
            self._refusals[where] = error
            raise
        except (BrokerError, asyncio.CancelledError):
            raise
        except Exception as error:
            # Not an error of connecting: the fast transport does not work with this version of aiormq or this event
            # loop.
            if not self._fast or self.options.transport == "fast":
                self._refusals = dict.fromkeys(self.options.hosts, BrokerRefused("it does not work here"))
                raise BrokerRefused(f"connecting to {where[0]}:{where[1]}: {error!r}") from error
            self._fast = False
            raise BrokerUnavailable(f"the fast lane does not work here, going on without: {error!r}") from error

    def _all_refused(self) -> bool:
        return self._refusals.keys() >= set(self.options.hosts)

    def _note_failure(self, error: BrokerError) -> None:
        """A long outage is logged less and less often. `describe` always has the current state."""
        if isinstance(error, BrokerRefused | SecretUnavailable):
            self.locked_out = str(error)
        # Publishers look at the cause of their error to decide whether to try again.
        self.last_error = BrokerUnavailable(str(error)) if self._worked and not error.transient else error
        if self._down >= self._told:
            self._told = max(_TOLD, 2 * self._down)
            # Before the first connection, its callers get the error and report it.
            level = logging.WARNING if self._worked else logging.DEBUG
            log.log(level, "RabbitMQ connection %r is down for %.0f s: %s", self.options.name, self._down, error)

    @property
    def host(self) -> tuple[str, int]:
        """The server of the open connection, or the next one to try."""
        return self.options.hosts[self._host % len(self.options.hosts)]

    def _pause(self) -> float:
        """Return the seconds until the next attempt. There is no pause between the hosts of the list."""
        least, most = self.options.backoff
        return random.uniform(0, min(most, max(least, self._down * _SHARE)))

    def _up(self, connection: ServerConnection) -> None:
        self.connects += 1
        self._worked = True
        self._current = connection
        if self.connects > 1:
            log.info("RabbitMQ connection %r is up again: %s", self.options.name, connection.where)
        self.last_error = None
        self.locked_out = None
        self._told = 0.0
        self._host -= 1  # this connection must be the first to be told
        connection.on_blocked = self._blocked
        self._tell(connection, None)

    def _blocked(self, blocked: bool, text: str) -> None:
        log.log(
            logging.WARNING if blocked else logging.INFO,
            "RabbitMQ %s publishers on connection %r%s",
            "blocks" if blocked else "no longer blocks",
            self.options.name,
            f": {text}" if text else "",
        )
        told(self.blocked_changed, blocked, text)

    def _note(self, connection: ServerConnection, closed: Closed) -> None:
        if connection.damaged and self.options.transport == "auto":
            log.error("the fast lane is given up on for connection %r: %s", self.options.name, closed)
            self._fast = False

    def _dispose(self, connection: ServerConnection) -> None:
        """Close a lost connection in the background, without delaying the next one."""
        self._disposing.spawn("closing a connection", connection.close())

    def _tell(self, connection: ServerConnection | None, closed: Closed | None) -> None:
        self._wake()
        for listener in list(self._listeners):
            told(listener, connection, closed)

    def _wake(self) -> None:
        changed = self._changed
        self._changed = None
        if changed is not None and not changed.done():
            changed.set_result(None)
