"""The base of the conformance tests: hooks of a suite, and members of a group that a test controls."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any
from uuid import uuid4

import pytest

from streamfw.broker import Broker, Capabilities, Connection, Delivery, Settlement, Source, Subscription
from streamfw.errors import BrokerError, PublishError, SettleError
from streamfw.message import Outgoing, new_message_id
from streamfw.outcome import ACK, Outcome

MIB = 1024 * 1024
HANDS = 1000
"""The number of messages that a member can begin. A broker may send no more than that to a process."""


class ConformanceKit:
    """What a suite can set and override; see `streamfw.testing.conformance`."""

    pytestmark = pytest.mark.asyncio

    grace: float = 1.0
    """Seconds that a timed event may be late, in addition to the broker's own precision: 1 in process, 5 on a
    server."""
    patience: float = 10.0
    """Seconds to wait for expected events."""
    quiet: float = 0.3
    """Seconds to wait if nothing should happen."""

    @pytest.fixture
    def broker(self) -> Broker:
        """The broker under test, configured and not connected. A suite overrides this fixture. It may be async, and may
        stop what it started."""
        raise NotImplementedError(f"{type(self).__name__} needs a fixture `broker` that gives the broker under test")

    def another(self, broker: Broker) -> Broker:
        """Return the broker as a second process would configure it. If its messages live in the object, return that."""
        return broker

    async def interrupt(self, broker: Broker) -> bool:
        """Break every connection, as a network failure does, and return True. False: there is no connection to break,
        and the tests close and connect again."""
        return False

    def unpublishable(self, broker: Broker, name: str) -> Outgoing:
        """Return a message to `name` that the broker must refuse. By default, one above the declared limit, or one to a
        name without subscribers if messages are not kept."""
        capabilities = broker.capabilities_of(Subscription(name))
        if capabilities.max_body is not None:
            return outgoing(name, bytes(capabilities.max_body + 1))
        if not capabilities.kept:
            return outgoing(f"{name}.nobody", b"x")
        raise NotImplementedError(f"{type(self).__name__}.unpublishable: which message does {broker!r} refuse?")

    def unreachable(self, broker: Broker, password: str) -> Broker:
        """Return a broker of the same kind whose URL contains `password`. If it is a server, it must be unreachable."""
        scheme = broker.url.partition("://")[0]
        url = f"{scheme}://somebody:{password}@127.0.0.1:1"
        try:
            return type(broker)(f"{url}/nowhere")
        except ValueError:  # its URLs have no path
            return type(broker)(url)

    # For the tests

    @pytest.fixture
    def name(self) -> str:
        """Return an unused name."""
        return f"conformance.{uuid4().hex[:12]}"

    @pytest.fixture
    def capabilities(self, broker: Broker, name: str) -> Capabilities:
        return broker.capabilities_of(Subscription(name))

    @asynccontextmanager
    async def member(self, broker: Broker, name: str, group: str = "default", **options: Any) -> AsyncIterator[Member]:
        """Return a process of the group: a connection with one source, closed properly at the end. It can take as many
        messages without settling them as `HANDS` workers."""
        if not options.get("transactional"):  # each may need its own connection there
            options.setdefault("workers", HANDS)
        subscription = Subscription(name, group, member=f"member-{uuid4().hex[:8]}", **options)
        async with broker.connect() as connection:
            member = Member(connection, await connection.open(subscription), self.patience)
            try:
                yield member
            finally:
                await member.close()


class Member:
    """One source, used in the same way as by the runtime. A fetch is never cancelled. After a transient error, it is
    reopened, and settlements are repeated."""

    def __init__(self, connection: Connection, source: Source, patience: float) -> None:
        self.connection = connection
        self.source = source
        self._patience = patience
        self._pending: asyncio.Task[Sequence[Delivery]] | None = None
        self._limit = 0
        self._stopped = False
        self._closed = False

    async def send(self, name: str, *bodies: bytes, **fields: Any) -> list[str]:
        """Publish these bodies in one call, all of which must be accepted. Return the ids."""
        messages = [outgoing(name, body, **fields) for body in bodies]
        assert errors_of(await self.connection.publish(messages)) == []
        return [message.message_id for message in messages]

    async def poll(self, seconds: float, limit: int = 100, max_bytes: int = 64 * MIB) -> list[Delivery]:
        """Return what one fetch brings within `seconds`. Empty: it is still waiting, and continues."""
        deadline = time.monotonic() + seconds
        while True:
            if self._pending is None:
                self._limit = limit
                self._pending = asyncio.create_task(self._fetch(limit, max_bytes))
                # A failed test leaves it behind, and its result does not matter then.
                self._pending.add_done_callback(lambda task: task.cancelled() or task.exception())
            await asyncio.wait({self._pending}, timeout=max(0.0, deadline - time.monotonic()))
            if not self._pending.done():
                return []
            task = self._pending
            self._pending = None
            try:
                return self._checked(task.result())
            except BrokerError as error:
                if not error.transient or time.monotonic() > deadline:
                    raise
                await self.reopen()

    async def _fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        return await self.source.fetch(limit, max_bytes)

    def _checked(self, deliveries: Sequence[Delivery]) -> list[Delivery]:
        assert len(deliveries) <= self._limit, f"fetch({self._limit}) returned {len(deliveries)} deliveries"
        if not self._stopped:
            assert deliveries, "fetch returned nothing although nobody stopped the source"
        return list(deliveries)

    async def take(self, count: int, max_bytes: int = 64 * MIB) -> list[Delivery]:
        """Return the next `count` deliveries, unsettled. Fails if they do not come in time."""
        taken: list[Delivery] = []
        while len(taken) < count:
            chunk = await self.poll(self._patience, count - len(taken), max_bytes)
            assert chunk, f"{count} deliveries were expected, {len(taken)} came within {self._patience} s"
            taken += chunk
        return taken

    async def take_all(self, seconds: float) -> list[Delivery]:
        """Return everything that comes until nothing does for `seconds`."""
        taken: list[Delivery] = []
        while chunk := await self.poll(seconds):
            taken += chunk
        return taken

    async def expect_nothing(self, seconds: float) -> None:
        chunk = await self.poll(seconds, limit=1)
        assert not chunk, f"nothing should come, but {chunk} did"

    async def settle(self, deliveries: Iterable[Delivery], outcome: Outcome = ACK) -> list[SettleError]:
        """Settle all with the same outcome, together. Return the errors."""
        group = [Settlement(delivery, outcome) for delivery in deliveries]
        deadline = time.monotonic() + self._patience
        while True:
            try:
                return list(await self.source.settle(group))
            except BrokerError as error:
                if not error.transient or time.monotonic() > deadline:
                    raise
                await asyncio.sleep(0.05)  # there is no event for a server that comes back

    async def acknowledge(self, deliveries: Iterable[Delivery]) -> None:
        """Acknowledge all without an error."""
        assert await self.settle(deliveries) == []

    async def flush(self) -> None:
        await self.source.flush(asyncio.get_running_loop().time() + self._patience)

    async def reopen(self) -> None:
        deadline = time.monotonic() + self._patience
        while True:
            try:
                return await self.source.reopen()
            except BrokerError as error:
                if not error.transient or time.monotonic() > deadline:
                    raise
                await asyncio.sleep(0.05)  # as above

    async def stop(self) -> list[Delivery]:
        """Stop the source. Return what its pending fetch still brought, which should be nothing."""
        self._stopped = True
        await self.source.stop()
        brought: list[Delivery] = []
        if self._pending is not None:
            await asyncio.wait({self._pending}, timeout=self._patience)
            assert self._pending.done(), f"stop() did not end the pending fetch within {self._patience} s"
            task = self._pending
            self._pending = None
            try:
                brought = list(task.result())
            except BrokerError as error:
                if not error.transient:
                    raise
        return brought

    async def close(self) -> None:
        """Stop, flush and close, like every subscriber. Unsettled messages are released."""
        if not self._closed:
            self._closed = True
            await self.stop()
            await self.flush()
            await asyncio.wait_for(self.source.close(), self._patience)


def needs(feature: object, what: str) -> None:
    """End a test that has nothing to check without a feature. It is reported as skipped."""
    if not feature:
        pytest.skip(f"the broker has no {what}")


def outgoing(name: str, body: bytes = b"{}", **fields: Any) -> Outgoing:
    """Return a message with a unique id."""
    return Outgoing(name=name, body=body, **{"message_id": new_message_id(), **fields})


def errors_of(answers: Sequence[PublishError | None]) -> list[PublishError]:
    return [answer for answer in answers if answer is not None]


def answers_for(messages: Sequence[Outgoing], answers: Sequence[PublishError | None]) -> list[PublishError | None]:
    """Return one answer per message, also for an empty sequence, which means success."""
    assert len(answers) in (0, len(messages)), f"{len(answers)} answers to {len(messages)} messages"
    return list(answers) or [None] * len(messages)


def ids(deliveries: Iterable[Delivery]) -> list[str]:
    return [delivery.message_id for delivery in deliveries]


def bodies(deliveries: Iterable[Delivery]) -> list[bytes]:
    return [delivery.body for delivery in deliveries]


def numbered(count: int, first: int = 0) -> list[bytes]:
    """Return numbered bodies."""
    return [b"%d" % number for number in range(first, first + count)]
