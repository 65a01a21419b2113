"""The queues that one server has open.

Theory of operation
    A server owns nothing. Operations on messages use a definition that is at most `FRESH` old, and all others read it
    again. A change is stored only if the definition is still the one that was read, and is otherwise repeated.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final

import msgspec

from streamfw.broker import QueueStatus
from streamfw.brokerkit.combining import Combined
from streamfw.contracts.logs import Removed
from streamfw.features.shared.reader import Reader

from .attributes import is_name
from .budget import Budget
from .contracts import Catalog, StoredQueue
from .errors import missing, no_queue
from .receipts import Handles

FRESH: Final = 1.0  # seconds
_UNUSED: Final = 600.0  # seconds until a queue's state leaves the memory


class Options(msgspec.Struct, frozen=True):
    """See ``streamfw sqs serve --help``."""

    public_url: str | None = None
    region: str = "us-east-1"
    account: str = "000000000000"
    cooldown: float = 60.0

    def arn(self, name: str) -> str:
        """Return the ARN of a queue."""
        return f"arn:aws:sqs:{self.region}:{self.account}:{name}"


def name_of(url: str) -> str:
    """Return the last segment of a queue's URL."""
    if not url:
        raise missing("QueueUrl")
    return url.rstrip("/").rpartition("/")[2]


class Queue:
    """An open queue. It joins its group only when that is needed, so a server that only sends holds no state."""

    def __init__(self, stored: StoredQueue, budget: Budget) -> None:
        self.name = stored.name
        self.fifo = stored.definition.fifo
        self.budget = budget
        self.handles = Handles(stored.definition.secret)
        self.joined: Reader | None = None
        self.closed = False
        self._joining = asyncio.Lock()
        self.update(stored)

    def update(self, stored: StoredQueue) -> None:
        """Use a newer definition."""
        self.stored = stored
        self.read_at = monotonic()
        self.fresh_until = self.read_at + FRESH
        attributes = stored.definition.attributes
        self.delay = int(attributes["DelaySeconds"])
        self.largest = int(attributes["MaximumMessageSize"])
        self.lease = int(attributes["VisibilityTimeout"])
        self.wait = int(attributes["ReceiveMessageWaitTimeSeconds"])
        self.by_content = attributes.get("ContentBasedDeduplication") == "true"
        self.by_group = attributes.get("DeduplicationScope") == "messageGroup"
        self.dead_letter, self.attempts = stored.definition.redrive

    def now(self) -> float:
        """Return the store's time."""
        return self.stored.now + monotonic() - self.read_at

    def check_open(self) -> None:
        """Raise `Removed` after `close`."""
        if self.closed:
            raise Removed(f"queue {self.name!r} was deleted")

    async def reader(self) -> Reader:
        """Return the reader of its group."""
        if self.joined is None:
            async with self._joining:
                self.check_open()
                self.joined = self.joined or await self.stored.open(self.budget)
        return self.joined

    async def status(self) -> QueueStatus:
        """Return its counts, without expired messages."""
        await self.stored.trim()
        reader = await self.reader()
        await reader.scanner.look()
        return await reader.status()

    async def close(self) -> None:
        """End its long polls, and free its state."""
        self.closed = True
        async with self._joining:
            if self.joined is not None:
                await self.joined.close()


class Queues:
    """Finds queues by name. Methods raise `SqsError` and `BrokerError`."""

    def __init__(self, catalog: Catalog, options: Options) -> None:
        self.catalog = catalog
        self.options = options
        self.stopping = False
        self.budget = Budget()
        self._open: dict[str, Queue] = {}
        self._reads = Combined(self._read)

    async def _read(self, names: Sequence[str]) -> list[StoredQueue | None]:
        found = {name: await self.catalog.get(name) for name in set(names)}
        return [found[name] for name in names]

    async def find(self, name: str, fresh: bool = False) -> Queue | None:
        """Return a queue if it exists."""
        queue = self._open.get(name)
        if queue is not None and not fresh and monotonic() < queue.fresh_until:
            return queue
        stored = (await self._reads([name]))[0] if is_name(name) else None
        if (queue := self._open.get(name)) is None:
            return self._open.setdefault(name, Queue(stored, self.budget)) if stored else None
        lost_group = queue.joined is not None and isinstance(queue.joined.scanner.error, Removed)
        if stored is None or stored.definition.secret != queue.stored.definition.secret or lost_group:
            await self._open.pop(name).close()
            return await self.find(name)
        queue.update(stored)
        return queue

    async def at(self, url: str, fresh: bool = False) -> Queue:
        """Return the queue with this URL or name."""
        if (queue := await self.find(name_of(url), fresh)) is None:
            raise no_queue(name_of(url))
        return queue

    async def change(self, url: str, edit: Callable[[StoredQueue], None], keep: int | None = None) -> StoredQueue:
        """Apply `edit` to the newest definition, and store the result. See `StoredQueue.save`."""
        name = name_of(url)
        while is_name(name) and (stored := await self.catalog.get(name)):
            edit(stored)
            if await stored.save(keep):
                await self.find(name, fresh=True)
                return stored
        raise no_queue(name)

    def doubt(self) -> None:
        """Read each definition again before its next use."""
        for queue in self._open.values():
            queue.fresh_until = -math.inf

    @property
    def problem(self) -> str:
        """A reason to fail health, or an empty string."""
        for queue in self._open.values():
            problem = queue.joined and (queue.joined.scanner.error or queue.joined.replica.problem)
            if problem and not isinstance(problem, Removed):
                return f"queue {queue.name!r}: {problem}"
        return ""

    async def tidy(self) -> None:
        """Close unused queues, and apply the retention of those without a reader."""
        unused = [name for name, queue in self._open.items() if queue.read_at < monotonic() - _UNUSED]
        await asyncio.gather(*[self._open.pop(name).close() for name in unused])
        for name in await self.catalog.names():
            if not (name in self._open and self._open[name].joined) and (stored := await self.catalog.get(name)):
                with suppress(Removed):
                    await stored.trim()

    def stop(self) -> None:
        """Answer all long polls now."""
        self.stopping = True
        for queue in self._open.values():
            if queue.joined is not None:
                queue.joined.stop()

    async def close(self) -> None:
        """Close all queues. Received messages stay invisible."""
        await asyncio.gather(*[queue.close() for queue in self._open.values()])


class Call(msgspec.Struct):
    """The context of a request. `origin`: scheme and host. `disconnected` returns when the client has gone.
    `trace`: its header ``X-Amzn-Trace-Id``."""

    queues: Queues
    origin: str
    disconnected: Callable[[], Awaitable[object]]
    start_mover: Callable[[str], None]
    trace: bytes = b""

    def url(self, name: str) -> str:
        """Return the URL of a queue."""
        options = self.queues.options
        return f"{options.public_url or self.origin}/{options.account}/{name}"
