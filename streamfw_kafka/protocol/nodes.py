"""The nodes of a cluster, and connections to them.

aiokafka's client hides the reason of a failure: a failed connection is "not ready", and a refused login is "unable to
bootstrap". It also never asks the servers of the URL again. So connections are made here, where their errors are
visible. There is one connection per node and purpose, made when it is first needed and replaced when it breaks.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

from aiokafka.conn import CloseReason, collect_hosts
from aiokafka.errors import KafkaConnectionError, StaleMetadata
from aiokafka.structs import TopicPartition

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed, BrokerError, BrokerUnavailable
from streamfw.util.cancellation import ended
from streamfw_kafka.errors import DRIVER_ERRORS, translated
from streamfw_kafka.settings import Settings

from .link import Connector, Link, quota_text
from .requests import MetadataRequest

Key: TypeAlias = "tuple[int, str]"
Address: TypeAlias = "tuple[str, int]"
Connect: TypeAlias = "Callable[[], Coroutine[object, None, Link]]"
T = TypeVar("T")

_HEAD_START: Final = 1.0  # seconds without an answer of a node until the next one is tried beside it


class Nodes:
    """The nodes by number, and the connections to them. `controller` is the node that creates topics."""

    def __init__(self, settings: Settings, connector: Connector | None = None, owner: Supervisor | None = None) -> None:
        self.settings = settings
        self.tasks = Supervisor(owner)
        self._hosts = settings.bootstrap
        self.connector = connector or Connector(settings)
        self._addresses: dict[int, Address] = {}
        self._connections: dict[Key, Link] = {}
        # By address, so that an attempt at a node's former address does not delay one at its new address.
        self._locks: defaultdict[tuple[Address | None, str], asyncio.Lock] = defaultdict(asyncio.Lock)
        self._learning: asyncio.Task[object] | None = None
        self._closed = False
        self.controller = -1

    # -- nodes

    @property
    def numbers(self) -> Collection[int]:
        """The numbers of the known nodes."""
        return self._addresses.keys()

    def heard(self, metadata: Any) -> None:
        """Update the nodes from a metadata response."""
        self._addresses = {number: (host, port) for number, host, port, *_ in metadata.brokers}
        self.controller = metadata.controller_id

    async def learn(self) -> object:
        """Ask all servers of the URL at once for the cluster's nodes, and return the response. Raises `BrokerError`."""
        self._check_open()
        if self._learning is None or self._learning.done():
            self._learning = self.tasks.call("asking for the nodes", self._learn())
        learning = self._learning
        await asyncio.wait([learning])
        if learning.cancelled():
            self._check_open()
        return learning.result()

    async def _learn(self) -> object:
        attempts = self.tasks.child()
        for host, port, _ in collect_hosts(list(self._hosts)):
            attempts.call("trying a server", self._introduced(host, port))
        errors: list[BrokerError] = []
        try:
            async with asyncio.timeout(self.settings.connect_timeout):
                for attempt in asyncio.as_completed(attempts.tasks):
                    try:
                        self.heard(metadata := await attempt)
                        return metadata
                    except BrokerError as error:
                        errors.append(error)
        except TimeoutError as error:
            errors.append(translated(error, f"connecting to {', '.join(self._hosts)}"))
        finally:
            await attempts.close()
        # A refusal says more than a server that does not answer.
        raise next((error for error in errors if not error.transient), errors[0])

    async def _introduced(self, host: str, port: int) -> Any:
        what = f"connecting to {host}:{port}"
        try:
            connection = await self.connector.connect(host, port, self.settings.request_timeout)
            try:
                metadata = await self.sent(connection, MetadataRequest([]))
            finally:
                connection.close()
        except DRIVER_ERRORS as error:
            if isinstance(error, KafkaConnectionError | ConnectionResetError):
                what += self._why_hung_up(error)
            raise translated(error, what) from error
        if not metadata.brokers:  # the cluster is just starting
            raise translated(StaleMetadata("no node is up yet"), what)
        return metadata

    def _why_hung_up(self, error: Exception) -> str:
        """Guess why the server closed the connection. A server closes it without a word if it speaks another protocol,
        but also when it stops, so a later attempt may work."""
        if self.settings.tls and isinstance(error, ConnectionResetError):
            return " (it hung up on us: does it speak TLS at this port?)"
        if not (self.settings.tls and self.settings.sasl):
            return " (it hung up on us: does it want a login, or TLS?)"
        return ""

    # -- connections

    async def connection(self, number: int, use: str) -> Link:
        """Return the connection to a node for one purpose, so that other requests do not delay it. Raises one of
        `DRIVER_ERRORS`, or `BrokerClosed`."""
        connection = self._connections.get((number, use))
        if connection is not None and connection.connected():
            if not connection.is_ready:
                await connection.ready()
            return connection
        async with self._locks[self._addresses.get(number), use]:
            connection = self._connections.get((number, use))
            if connection is not None and connection.connected():
                return connection
            return await self._connected(number, use)

    async def _connected(self, number: int, use: str) -> Link:
        self._check_open()
        address = self._addresses.get(number)
        if address is None:
            raise StaleMetadata(f"node {number} is not known (any more)")
        async with asyncio.timeout(self.settings.connect_timeout):
            connection = await self.connector.connect(*address, self.settings.request_timeout)
        if self._closed:
            connection.close()
            self._check_open()
        earlier = self._connections.get((number, use))
        if earlier is not None and earlier.connected():  # the node has answered at both of its addresses
            connection.close()
            return earlier
        self._connections[number, use] = connection
        return connection

    async def _somebody(self, use: str, vary: bool = False) -> Link:
        """Return a connection to any node: an open one (except with `vary`), else one to the first node that answers,
        else one to a node that the URL's servers name."""
        known = [c for (_, each), c in self._connections.items() if each == use and c.connected()]
        if known and not vary:
            return random.choice(known)
        return await self._first_of([*self._each_node(use), partial(self._named_by_url, use)])

    async def _named_by_url(self, use: str) -> Link:
        await self.learn()
        return await self._first_of(self._each_node(use))

    def _each_node(self, use: str) -> list[Connect]:
        numbers = random.sample(list(self._addresses), len(self._addresses))
        return [partial(self.connection, number, use) for number in numbers]

    async def _first_of(self, ways: Sequence[Connect]) -> Link:
        """Return the first connection that is made, or raise the error of the last way. Each way begins when an earlier
        one has failed or has had its head start, so silent nodes cannot use up the caller's time."""
        head_start = min(_HEAD_START, self.settings.connect_timeout / (2 * len(ways)))
        untried = list(ways)
        attempts = self.tasks.child()
        pending: set[asyncio.Task[Link]] = set()
        try:
            while untried or pending:
                if untried:
                    last = attempts.call("trying a node", untried.pop(0)())
                    pending.add(last)
                done, pending = await asyncio.wait(pending, timeout=head_start, return_when=asyncio.FIRST_COMPLETED)
                self._check_open()
                for attempt in done:
                    if attempt.exception() is None:
                        return attempt.result()
            return last.result()
        finally:
            await attempts.close()

    def throttled(self, number: int, use: str) -> float:
        """Return the seconds until a node reads requests of this purpose again."""
        connection = self._connections.get((number, use))
        return 0.0 if connection is None else connection.throttled

    def late(self, what: str) -> BrokerUnavailable:
        """Return the error for a timeout, with its reason if one is known."""
        pause = max((connection.throttled for connection in self._connections.values()), default=0.0)
        reason = quota_text(pause) if pause else self.connector.login_trouble or "no answer in time"
        return BrokerUnavailable(f"Kafka: {what}: {reason.removeprefix('Kafka: ')}")

    # -- requests

    @staticmethod
    async def sent(connection: Link, request: Any) -> Any:
        """Send a request and return the response, within `request_timeout`. Raises one of `DRIVER_ERRORS`."""
        return await connection.send(request)

    async def ask(
        self, request: Any, what: str, *, node: int | None = None, use: str = "asking", vary: bool = False
    ) -> Any:
        """Send a request to a node (None: to any) and return the response. Takes at most `connect_timeout` plus
        `request_timeout`.

        With `vary`, a node with an open connection is not preferred. It may have lost its controller, and would then
        name the former leaders for ever.

        Raises `BrokerError`.
        """
        try:
            async with asyncio.timeout(self.settings.connect_timeout + self.settings.request_timeout):
                connection = await (self._somebody(use, vary) if node is None else self.connection(node, use))
                return await self.sent(connection, request)
        except TimeoutError as error:
            raise self.late(what) from error
        except DRIVER_ERRORS as error:
            raise translated(error, what) from error

    def _check_open(self) -> None:
        if self._closed:
            raise BrokerClosed("the connection to Kafka was closed")

    async def close(self) -> None:
        """Close all connections. May be called more than once."""
        self._closed = True
        if self._learning is not None:
            await ended((self._learning,))
        await self.tasks.wait(1.0)  # readers that are closing
        ending = [connection.close(reason=CloseReason.SHUTDOWN) for connection in self._connections.values()]
        self._connections.clear()
        if ending:
            await asyncio.wait(ending, timeout=1.0)


def by_topic(items: Iterable[tuple[TopicPartition, T]]) -> list[tuple[str, list[T]]]:
    """Group items by topic, as requests need them."""
    topics: defaultdict[str, list[T]] = defaultdict(list)
    for tp, item in items:
        topics[tp.topic].append(item)
    return list(topics.items())
