"""Wakes subscribers: directly within a process, by NOTIFY in others, and by the poll if a notification is lost.

A transaction with NOTIFY takes a lock for the whole server at its commit. So a publisher notifies *after* its commit,
in a separate statement, and in a rush every 50 ms. Notifications are only hints.

The commit of a caller's transaction notifies by a trigger: see ``migrations/queues/07_wakes.sql``.

The payload is a kind and a queue. ``n`` means new messages, ``c`` a commit of delayed or old ones, and ``d`` that a
delayed or returned message is available. Then follows ``=name``, or ``#sha256`` if the name is too long for a payload
(8,000 bytes). ``p=`` means that commits to any queue may be silent for now. Older releases send ``t=``.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
import time
from collections.abc import Awaitable, Callable, Container
from functools import partial
from typing import Protocol
from weakref import WeakValueDictionary

import asyncpg

from streamfw.brokerkit.leases.candidate import Candidate
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.sessions.election import LeaderElection

FIRST_PAUSE = 0.001
PAUSE = 0.05
_RUSH = 600  # publishes per second
_MOST_KEYS = 8
CHECK_EVERY = 5.0
CHECK_WITHIN = 5.0
JUMP = 10.0  # seconds; smaller changes of the server's clock have no noticeable effect
_HEAD_START = 0.002  # seconds
_LONGEST_NAME = 7000
_NOTIFY = "select pg_notify($1, p) from unnest($2::text[]) p"
_NOTIFY_OWNERS = """
select pg_notify($1 || case when c.owner_token = -1 then {schema}.owner_of(c.id, u.key) else '' end, u.payload)
from unnest($2::text[], $3::text[]) u (payload, key)
left join {schema}.consumer c on u.key is not null and c.queue = substr(u.payload, 3)"""


class Wakeable(Protocol):
    """A source that can be woken."""

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Look for rows. With `after` (seconds) or `rescan`, also before the point where claims start to look."""


def channel_of(schema: str) -> str:
    """Return the channel of a schema. A channel's name has at most 63 bytes."""
    return f"streamfw_{hashlib.sha256(schema.encode()).hexdigest()[:16]}"


def address_of(table: QueueTable, name: str) -> str:
    """Return what notifications call the rows of a table that were published to `name`. Without a column for it, the
    name may differ between publisher and subscriber."""
    return name if table.queue else "table " + table.table.replace('"', "").rpartition(".")[2]


def notify_at_commit(schema: str, queue: str) -> tuple[str, list[object]]:
    """Return the statement and the values by which a transaction says that it has changed a due time."""
    return _NOTIFY, [channel_of(schema), [f"d{_address(queue)}"]]


def _address(queue: str) -> str:
    raw = queue.encode("utf-8", "surrogatepass")
    return "=" + queue if len(raw) <= _LONGEST_NAME else f"#{hashlib.sha256(raw).hexdigest()}"


class Wakes:
    """The sources of one schema in this process, by queue."""

    def __init__(self) -> None:
        self._sources: dict[str, list[Wakeable]] = {}
        self._addresses: dict[str, str] = {}

    def __contains__(self, queue: object) -> bool:
        return queue in self._sources

    def add(self, queue: str, source: Wakeable) -> None:
        """Add a source."""
        self._sources.setdefault(queue, []).append(source)
        self._addresses[_address(queue)] = queue

    def discard(self, queue: str, source: Wakeable) -> None:
        """Remove a source."""
        sources = self._sources.get(queue, [])
        if source in sources:
            sources.remove(source)
        if not sources and queue in self._sources:
            del self._sources[queue], self._addresses[_address(queue)]

    def wake(self, queue: str, kind: str = "n", but: Container[object] = ()) -> None:
        """Wake the sources of a queue, as a notification of this kind does."""
        for source in self._sources.get(queue, ()):
            if source not in but:
                source.wake(rescan=kind not in ("n", "c"))
                if kind == "c":
                    source.wake(1e-6)  # `rescan` would also divide the keys anew

    def heard(self, payload: str, but: Container[object] = ()) -> None:
        """Wake the sources that a notification names, or all for an unknown payload."""
        if (queue := self._addresses.get(payload[1:])) is not None:
            self.wake(queue, payload[0], but)
        elif payload[1:2] not in ("=", "#"):
            self.all()

    def all(self, but: Container[object] = ()) -> None:
        """Wake all sources, because notifications may have been missed."""
        for queue in list(self._sources):
            self.wake(queue, "d", but)

    def has_more(self, than: Container[object]) -> bool:
        """Return whether there are other sources than these."""
        return any(source not in than for sources in self._sources.values() for source in sources)


# By event loop, database and schema, so that a publish on one connection wakes the sources of all others in the
# process.
_shared: WeakValueDictionary[tuple[object, ...], Wakes] = WeakValueDictionary()


def shared_wakes(*key: object) -> Wakes:
    """Return the `Wakes` for this key and the running event loop."""
    place = (id(asyncio.get_running_loop()), *key)
    wakes = _shared.get(place)
    if wakes is None:
        wakes = Wakes()
        _shared[place] = wakes
    return wakes


class Notifier:
    """Sends notifications after commits. While they would slow publishers down, they are sent together after growing
    pauses."""

    def __init__(self, role: DedicatedConnection, schema: str, owner: Supervisor) -> None:
        self._role = role
        self._channel = channel_of(schema)
        self._to_owners = placed(_NOTIFY_OWNERS, schema)
        self._waiting: dict[str, set[str | None]] = {}  # payloads, with the keys whose owners they are for
        self._noted = 0
        self._tasks = owner.child()
        self._is_sending = False

    def note(self, queue: str, kind: str, here: bool = False, key: str | None = None) -> None:
        """Notify the other processes, or only those that may have `key`. `here`: this process reads the queue. Its
        claim gets a head start, because the notification would slow it down."""
        keys = self._waiting.setdefault(kind + _address(queue), set())
        keys.add(key if len(keys) < _MOST_KEYS else None)
        self._noted += 1
        if not self._is_sending:
            self._is_sending = True
            self._tasks.repeat("notifying", self._send, first=_HEAD_START * here)

    async def _send(self) -> Pause:
        pause = FIRST_PAUSE
        while self._waiting:
            self._noted = 0
            await self.flush()
            await asyncio.sleep(pause)
            costly = any(payload[0] == "d" for payload in self._waiting)  # for every process that hears it
            rush = costly or self._role.busy or self._noted > 1 + _RUSH * pause
            pause = min(2 * pause, PAUSE) if rush else max(pause / 4, FIRST_PAUSE)
        self._is_sending = False
        return DONE

    async def flush(self, timeout: float | None = None) -> None:
        """Send the waiting notifications. Never raises if the server is away."""
        waiting = self._waiting
        self._waiting = {}
        rows = [(payload, key) for payload, keys in waiting.items() for key in ([None] if None in keys else keys)]
        try:
            if any(key is not None for _, key in rows):
                await self._role.fetch(self._to_owners, self._channel, *zip(*rows, strict=True), timeout=timeout)
            elif rows:
                await self._role.fetch(_NOTIFY, self._channel, list(waiting), timeout=timeout)
        except BrokerError:
            pass  # only a hint, which the poll replaces
        except asyncio.CancelledError:
            for payload, keys in waiting.items():  # `close` sends them
                self._waiting.setdefault(payload, set()).update(keys)
            raise

    async def close(self) -> None:
        """Send the waiting notifications, and stop."""
        await self._tasks.close()
        await self.flush(timeout=1.0)


class ServerClock:
    """Detects when the server's clock is set back. Both clocks are in seconds."""

    def __init__(self) -> None:
        self._ahead: float | None = None  # difference to our monotonic clock

    def turned_back(self, theirs: float, ours: float) -> float:
        """Return by how many seconds the clock was set back since the last call, or 0 if it was less than `JUMP`."""
        ahead = theirs - ours
        before = self._ahead
        self._ahead = ahead
        return before - ahead if before is not None and before - ahead > JUMP else 0.0


class Listener:
    """Listens for notifications on its own connection. Reconnects, checks itself regularly, and wakes all sources after
    a gap.

    The check also reads the server's clock. `turned_back` is called with the seconds by which it was set back.
    `burst_began` is called for ``p=``. `channels`: those of the election, the schema, and this connection.
    """

    def __init__(
        self,
        role: DedicatedConnection,
        channels: tuple[str, str, str],
        poll: float,
        wakes: Wakes,
        candidate: Candidate,
        is_own: Callable[[int], bool],
        turned_back: Callable[[float], Awaitable[None]],
        burst_began: Callable[[], None],
        owner: Supervisor,
    ) -> None:
        self._poll = poll
        self._burst_began = burst_began
        self._clock = ServerClock()
        self._turned_back = turned_back
        self._role = role
        self._channels = channels
        self._wakes = wakes
        self._candidate = candidate
        self._election = self._new_election()
        self._is_own = is_own
        self._tasks = owner.child()
        self.listening = asyncio.Event()

    def _new_election(self) -> LeaderElection:
        needs_all = partial(self._wakes.has_more, self._candidate.members)
        return LeaderElection(self._role, self._candidate, self._channels, self._poll, needs_all, self._wakes.all)

    def start(self) -> None:
        """Start listening. Subscribers need not wait for it, because they also poll."""
        if self._election.channels != self._channels:  # the new source may need all
            self._candidate.changed.set()
        self._tasks.repeat("listening", self._run)

    async def _run(self) -> Pause:
        try:
            await self._listen()
        except Exception:
            self._hang_up()
            raise
        self._hang_up()
        return random.uniform(0.05, 0.1)

    def _hang_up(self) -> None:
        self._role.terminate()  # which releases its place in the election
        self._candidate.leave()
        self.listening.clear()

    async def _listen(self) -> None:
        """Listen until the connection ends or gets no notifications any more."""
        ended = asyncio.Event()

        async def begin(connection: asyncpg.Connection) -> None:
            connection.add_termination_listener(lost)
            for channel in self._channels:
                await connection.add_listener(channel, self._heard)

        def lost(_: object) -> None:
            ended.set()
            self._candidate.changed.set()

        self._election = self._new_election()
        await self._role.run(begin)
        self.listening.set()
        self._wakes.all()
        check_at = time.monotonic() + CHECK_EVERY
        while not ended.is_set():
            if (left := check_at - time.monotonic()) > 0:
                await self._election.step(left)
                continue
            check_at = time.monotonic() + CHECK_EVERY
            # A connection that was replaced does not listen.
            ask = "select count(*), extract(epoch from now())::float8 from pg_listening_channels()"
            channels, now = await self._role.row(ask, timeout=CHECK_WITHIN)
            if seconds := self._clock.turned_back(now, time.monotonic()):
                await self._turned_back(seconds)
            if channels < len(self._election.channels):
                return

    def _heard(self, _connection: object, pid: int, channel: str, payload: object) -> None:
        self._election.heard(channel, str(payload), pid)
        if payload == "p=":
            self._burst_began()
        elif channel != self._channels[0] and not self._is_own(pid):  # our own publishers have woken the sources
            self._wakes.heard(str(payload), self._candidate.asleep)

    async def close(self) -> None:
        """Stop listening, and close the connection."""
        await self._tasks.close()
        await self._role.close()
