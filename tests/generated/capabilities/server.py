"""The queues of the generated broker. They give exactly what the capabilities promise, and nothing more."""

import asyncio
import zlib
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field

from streamfw.broker import Capabilities
from streamfw.message import Outgoing

PARTITIONS = 4


def now() -> float:
    return asyncio.get_running_loop().time()


@dataclass(eq=False)
class Entry:
    """The copy of a message for one group."""

    message: Outgoing
    partition: int
    due: float = 0.0
    failures: int = 0
    counted_by: object = None  # the connection that has reported the failures
    holder: object = None  # the source that has the message
    is_returning: bool = False  # its release is recorded, and has not taken effect yet
    is_passed: bool = False  # in a log: settled, but behind an open message, so the position does not cover it


@dataclass(eq=False)
class Queue:
    """The entries of one group in the order of their delivery, and the sources that share them."""

    entries: dict[Entry, None] = field(default_factory=dict)
    members: list = field(default_factory=list)

    def wake(self) -> None:
        for member in self.members:
            member.wake()

    def add(self, entry: Entry) -> None:
        self.entries[entry] = None
        if entry.due > now():
            asyncio.get_running_loop().call_later(entry.due - now() + 0.001, self.wake)
        self.wake()

    def commit(self) -> None:
        """Move the position of each partition up to its first open message."""
        open_partitions = set()
        for entry in list(self.entries):
            if entry.is_passed and entry.partition not in open_partitions:
                del self.entries[entry]
            elif entry.holder is not None:
                open_partitions.add(entry.partition)


class Server:
    """The queues of all names and groups."""

    def __init__(self, capabilities: Capabilities) -> None:
        self._capabilities = capabilities
        self.groups: dict[str, dict[str, Queue]] = {}
        self._parked: dict[str, Queue] = {}  # the messages of names without a group
        self._turn = 0

    def park(self, name: str) -> None:
        """Keep the messages of `name` for its first groups."""
        if not self.groups.get(name):
            self._parked.setdefault(name, Queue())

    def register(self, name: str, *groups: str) -> None:
        parked = self._parked.pop(name, Queue())
        for group in groups:
            if group not in self.groups.setdefault(name, {}):
                copies = [Entry(one.message, one.partition, one.due) for one in parked.entries]
                queue = self.groups[name][group] = Queue()
                for entry in copies:
                    queue.add(entry)

    def queues(self, name: str) -> Iterator[Queue]:
        yield from self.groups.get(name, {}).values()
        if name in self._parked:
            yield self._parked[name]

    def route(self, message: Outgoing) -> bool:
        """Store a copy for each group. Return False if nobody gets the message."""
        if not message.kept and not self.groups.get(message.name):
            return False
        if self._capabilities.kept:
            self.park(message.name)
        queues = list(self.queues(message.name))
        for queue in queues:
            queue.add(self.entry_of(message))
        return bool(queues)

    def entry_of(self, message: Outgoing) -> Entry:
        self._turn += 1
        number = self._turn if message.key is None else zlib.crc32(message.key.encode(errors="surrogatepass"))
        return Entry(message, number % PARTITIONS, self.due_after(message.delay))

    def due_after(self, seconds: float) -> float:
        """Return the latest time that the capabilities allow for the end of a pause."""
        if not seconds:
            return 0.0
        return now() + seconds + (self._capabilities.delay or 0.0)


def lane_of(entry: Entry, order: str | None) -> Hashable:
    return {"key": entry.message.key, "partition": entry.partition, None: None}[order]
