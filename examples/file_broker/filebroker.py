"""A broker made of files. A message is a file, and the process that renames it has claimed it.

``docs/project/writing-a-broker.md`` explains the contract that it keeps.

    DIRECTORY/
      orders/                        one folder for each queue
        lock                         shared by publishers; exclusive while a group registers
        new/                         files that are being written
        kept/ready/                  published before there was any group
        groups/shop/ready/           waiting to be fetched (or not yet due)
        groups/shop/held/OWNER/      claimed by one source ...
        groups/shop/held/OWNER/lock  ... which holds this lock for as long as it lives

The content of a message never changes. Everything that changes is in its file name. So every step is one ``rename``,
which happens completely or not at all.

Limitations:

- Every fetch reads the whole folder. That is enough for thousands of messages, not for millions.
- It polls. ``inotify`` would react at once and cost nothing while idle.
- A suspect (see `FileSource._adopt`) runs alone only within its source, while the other subscribers of the process
  continue. `Subscription.pump.solo` would make all subscribers of the app wait.
- It has no `Administration`, so ``streamfw status``, ``peek`` and ``dlq`` say that they cannot work.
"""

import asyncio
import fcntl
import itertools
import logging
import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from io import TextIOWrapper
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

import msgspec
from msgspec.structs import replace

from streamfw.broker import (
    Broker,
    Capabilities,
    Connection,
    Delivery,
    Exemption,
    Health,
    Settlement,
    Source,
    Subscription,
)
from streamfw.brokerkit import (
    ACK,
    RELEASE,
    BrokerClosed,
    BrokerRefused,
    BrokerUnavailable,
    DeadLetter,
    Headers,
    LeaseLost,
    Outcome,
    OutcomeUnknown,
    Outgoing,
    PublishError,
    Rejected,
    Retry,
    SettleError,
    TooLarge,
    Unavailable,
    Unroutable,
    Unsupported,
    dead_letter_headers,
)

POLL = 0.05  # seconds between two checks for messages
ADOPT = 1.0  # seconds between two checks for dead processes
MAX_BODY = 16 * 1024 * 1024
log = logging.getLogger("filebroker")


class Ticket(msgspec.Struct, frozen=True):
    """A file's name. Sorting by name sorts by due time."""

    due: int  # due time in nanoseconds since 1970
    id: str
    attempt: int = 0  # number of deliveries
    deaths: int = 0  # number of processes that died with it

    def __str__(self) -> str:
        return f"{self.due:020d}.{self.id}.{self.attempt}.{self.deaths}"

    @classmethod
    def parse(cls, name: str) -> Ticket | None:
        try:
            due, unique, attempt, deaths = name.split(".")
            return cls(int(due), unique, int(attempt), int(deaths))
        except ValueError:
            return None  # the lock, or a foreign file


class Stored(msgspec.Struct, array_like=True):
    """The content of a file."""

    message_id: str
    key: str | None
    headers: tuple[tuple[str, bytes | None], ...]
    timestamp: float
    body: bytes


class FileDelivery(Delivery, gc=False, kw_only=True):
    ticket: Ticket


def folder_name(name: str) -> str:
    """Return a folder for any name, without slashes and NUL, and never ``..``. Or raise `ValueError`."""
    quoted = quote(name, safe="")
    if not 0 < len(quoted) <= 250:
        raise ValueError(f"the name {name[:40]!r} is empty, or too long for a folder of its own")
    return quoted.replace(".", "%2E", 1) if quoted.startswith(".") else quoted


@contextmanager
def locked(path: Path, how: int) -> Iterator[None]:
    with path.open("a") as file:  # released when it is closed or the process dies
        fcntl.flock(file, how)
        yield


class FileBroker(Broker):
    """``file:///var/spool/shop`` or ``file://below/here``: a directory on a local disk, which is created if necessary.

    `fsync`: messages and settlements survive a power failure. Without it, they survive the death of any process.
    """

    capabilities = Capabilities(
        settlement="immediate",  # when `settle` returns, the rename is on the disk
        retry=True,
        release=True,
        delay=POLL,  # a message is at most this late
        attempts="durable",  # the count is in the file name
        max_body=MAX_BODY,
    )

    def __init__(self, url: str, *, fsync: bool = True) -> None:
        super().__init__(url)
        parts = urlsplit(url)
        # A user and a password mean nothing here; but who wrote them into the URL must not find them in an error.
        path = unquote(parts.netloc.rpartition("@")[2] + parts.path)
        if not path:
            raise ValueError("the URL names no directory; write file:///var/spool/shop")
        self.directory, self.fsync = Path(path), fsync

    def exemptions_of(self, subscription: Subscription) -> Sequence[Exemption]:
        return [
            Exemption(("last error",), "a file name has no room for an error, so it is only in the process's log"),
            Exemption(("first publish",), "only the first group that subscribes gets the earlier messages"),
            Exemption(("free process",), "a process keeps the messages that it has fetched, even if others are idle"),
            Exemption(
                ("poison message",),
                "a possible poison message runs alone only within its subscriber, so it can become a dead letter for "
                "the crashes that a message of another subscriber causes",
            ),
        ]

    def mistakes(self, subscription: Subscription) -> Iterable[str]:
        yield from super().mistakes(subscription)
        for name in (subscription.name, subscription.group):
            try:
                folder_name(name)
            except ValueError as error:
                yield str(error)

    def new_connection(self) -> Connection:
        return FileConnection(self)


class FileConnection(Connection):
    def __init__(self, broker: FileBroker) -> None:
        self._broker, self._directory, self._fsync = broker, broker.directory, broker.fsync
        self._token = f"{os.getpid()}-{secrets.token_hex(4)}"
        self._count = itertools.count()
        self._sources: list[FileSource] = []
        self._closed = False

    async def begin(self) -> None:
        await self.work(self.made, self._directory)

    def alive(self) -> None:
        if self._closed:
            raise BrokerClosed(f"the connection to {self._directory} is closed")

    async def work[T](self, call: Callable[..., T], *arguments: object) -> T:
        """Run blocking I/O in a thread, and translate its errors."""
        self.alive()
        try:
            return await asyncio.to_thread(call, *arguments)
        except (PermissionError, FileNotFoundError, NotADirectoryError, FileExistsError) as error:
            raise BrokerRefused(f"{self._directory} is no directory that we can write to: {error}") from error
        except OSError as error:
            raise BrokerUnavailable(f"{self._directory}: {error}") from error

    def unique(self) -> str:
        return f"{self._token}-{next(self._count):010d}"

    def made(self, folder: Path) -> Path:
        """Return `folder`, created if necessary."""
        if not folder.is_dir():
            folder.mkdir(exist_ok=True)
            self.sync(folder.parent)
        return folder

    def sync(self, path: Path) -> None:
        """Write a file, or the names in a folder, to the disk."""
        if self._fsync:
            descriptor = os.open(path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    def home(self, name: str) -> Path:
        """Return the folder of a queue."""
        home = self.made(self._directory / folder_name(name))
        with locked(home / "lock", fcntl.LOCK_SH):  # a new group may be renaming them
            for part in ("new", "groups", "kept", "kept/ready"):
                self.made(home / part)
        return home

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        return await self.work(lambda: [self.put(message) for message in messages])

    def put(self, message: Outgoing) -> PublishError | None:
        """Write the message beside the queues, and link it into each group's folder.

        So nobody reads an incomplete file, and the groups share the content. A failure after the first link is an
        `OutcomeUnknown`.
        """
        kind: type[PublishError] = Unavailable
        try:
            content, ticket = self._written(message)
            home = self.home(message.name)
            with locked(home / "lock", fcntl.LOCK_SH):
                draft = home / "new" / str(ticket)
                groups = sorted((home / "groups").iterdir())
                if not groups and not message.kept:  # a reply, or an app with strict_names=True
                    return Unroutable("nobody has subscribed to it", name=message.name, message_id=message.message_id)
                draft.write_bytes(content)
                self.sync(draft)
                for group in groups or [home / "kept"]:
                    os.link(draft, group / "ready" / str(ticket))
                    kind = OutcomeUnknown
                    self.sync(group / "ready")
                draft.unlink()
        except PublishError as error:
            return error
        except ValueError as error:  # a name that cannot be one; text that is not UTF-8
            return Rejected(str(error), name=message.name, message_id=message.message_id)
        except OSError as error:
            return kind(str(error), name=message.name, message_id=message.message_id)
        return None

    def _written(self, message: Outgoing) -> tuple[bytes, Ticket]:
        if len(message.body) > MAX_BODY and not message.stored:
            why = f"its body has {len(message.body)} bytes, and the limit is {MAX_BODY}"
            raise TooLarge(why, name=message.name, message_id=message.message_id)
        now = time.time_ns()
        stored = Stored(message.message_id, message.key, message.headers.pairs, now / 1e9, message.body)
        return msgspec.msgpack.encode(stored), Ticket(now + int(message.delay * 1e9), self.unique())

    async def open(self, subscription: Subscription) -> Source:
        return await self.work(self._open, subscription)

    def _open(self, subscription: Subscription) -> Source:
        """Register the group, under a lock that prevents publishing meanwhile.

        The first group is created by renaming the folder ``kept``. A source's folder is renamed into place with its
        lock already taken, so nobody sees an incomplete folder.
        """
        for mistake in self._broker.mistakes(subscription):  # a connection may be used without the build of an app
            raise BrokerRefused(mistake)
        home, owner = self.home(subscription.name), self.unique()
        group = home / "groups" / folder_name(subscription.group)
        with locked(home / "lock", fcntl.LOCK_EX):
            shutil.rmtree(home / "new")  # the lock excludes publishers, so these files are of a dead process
            self.made(home / "new")
            if not group.exists():
                first = not any((home / "groups").iterdir())
                draft = home / "kept" if first else self.made(home / "new" / "group")
                self.made(draft / "ready")
                self.made(draft / "held")
                draft.rename(group)
                self.sync(home / "groups")
            draft = self.made(home / "new" / owner)
            lock = (draft / "lock").open("w")
            fcntl.flock(lock, fcntl.LOCK_EX)
            draft.rename(group / "held" / owner)
        source = FileSource(self, subscription, group, owner, lock)
        self._sources.append(source)
        return source

    async def check(self) -> Health:
        self.alive()
        ok = await asyncio.to_thread(os.access, self._directory, os.R_OK | os.W_OK | os.X_OK)
        return Health(ok, f"{self._directory} {'is' if ok else 'is not'} a directory that we may write to")

    async def close(self) -> None:
        for source in self._sources:
            await source.close()
        self._closed = True


class FileSource(Source):
    """A claim renames a file from ``ready`` into our own folder, with the attempt counted.

    If two sources try the same file, one succeeds and the other finds no file. `fetch` and `settle` run at the same
    time in two threads. A mutex protects the shared state, and is never held while waiting. `reopen` is inherited,
    because there is no connection that can break.
    """

    def __init__(
        self, connection: FileConnection, subscription: Subscription, group: Path, owner: str, lock: TextIOWrapper
    ) -> None:
        self._connection, self._subscription, self._group, self._lock = connection, subscription, group, lock
        self._ready, self._held, self._mine = group / "ready", group / "held", group / "held" / owner
        self._stopped, self._mutex, self._closed = asyncio.Event(), threading.Lock(), False
        self._out: set[Ticket] = set()
        self._alone: Ticket | None = None
        self._adopt_at = 0.0

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        self._connection.alive()
        while not self._stopped.is_set():
            found = await self._connection.work(self._claim, limit, max_bytes)
            if found and not self._stopped.is_set():
                return found
            if found:  # stopped meanwhile
                await self.settle([Settlement(delivery, RELEASE) for delivery in found])
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stopped.wait(), POLL)
        return ()

    def _claim(self, limit: int, max_bytes: int) -> list[FileDelivery]:
        found: list[FileDelivery] = []
        with self._mutex:
            try:
                self._adopt()
                for ticket in filter(None, map(Ticket.parse, sorted(os.listdir(self._ready)))):
                    if len(found) == limit or ticket.due > time.time_ns() or self._must_wait(ticket):
                        break
                    delivery = self._read(ticket)
                    if delivery is not None and found and len(delivery.body) > max_bytes:
                        break
                    if delivery is not None and self._take(ticket, delivery):
                        found.append(delivery)
                        max_bytes -= len(delivery.body)
            except OSError:
                if not found:  # otherwise the next fetch finds it, without other deliveries
                    raise
        return found

    def _read(self, ticket: Ticket) -> FileDelivery | None:
        path = self._ready / str(ticket)
        try:
            stored = msgspec.msgpack.decode(path.read_bytes(), type=Stored)
        except FileNotFoundError:
            return None  # another source was quicker
        except msgspec.DecodeError as error:
            aside = self._connection.made(self._group / "broken") / path.name
            path.rename(aside)
            log.error("a file is broken (%s), and was put aside: %s", error, aside)
            return None
        return FileDelivery(
            name=self._subscription.name,
            body=stored.body,
            message_id=stored.message_id,
            key=stored.key,
            attempt=ticket.attempt + 1,
            timestamp=stored.timestamp,
            raw_headers=Headers.of(stored.headers),
            ticket=replace(ticket, attempt=ticket.attempt + 1),
        )

    def _take(self, ticket: Ticket, delivery: FileDelivery) -> bool:
        try:
            os.rename(self._ready / str(ticket), self._mine / str(delivery.ticket))
        except FileNotFoundError:
            return False  # another source was quicker
        self._out.add(delivery.ticket)
        if ticket.deaths:
            self._alone = delivery.ticket
        if self._condemned(ticket):
            self._bury(ticket, delivery)
            return False
        return True

    def _adopt(self) -> None:
        """Take over the files of dead processes.

        The kernel releases a lock when its process ends. So if we can lock the folder of another owner, that owner
        is dead. We do not know which message caused the death, so we count it in each file name. Such a *suspect* is
        delivered alone, when this source has no other deliveries. If the process dies again, that message is the
        cause, and it becomes a dead letter once its attempts are used up.
        """
        if time.monotonic() < self._adopt_at:
            return
        self._adopt_at = time.monotonic() + ADOPT
        for folder in list(self._held.iterdir()):
            try:
                with (folder / "lock").open("a") as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    self._return_all(folder, died=True)
            except BlockingIOError, FileNotFoundError:
                pass  # its owner is alive, or another process has taken over

    def _return_all(self, folder: Path, died: bool) -> None:
        for ticket in filter(None, map(Ticket.parse, os.listdir(folder))):
            back = replace(ticket, deaths=ticket.deaths + 1) if died else replace(ticket, attempt=ticket.attempt - 1)
            os.rename(folder / str(ticket), self._ready / str(back))
        self._connection.sync(self._ready)
        with suppress(OSError):  # another process is taking over too, and finds nothing
            (folder / "lock").unlink()
            folder.rmdir()

    def _must_wait(self, ticket: Ticket) -> bool:
        return self._alone in self._out or (ticket.deaths > 0 and len(self._out) > 0)

    def _condemned(self, ticket: Ticket) -> bool:
        attempts = self._subscription.attempts
        return attempts is not None and ticket.attempt >= attempts and ticket.deaths >= 2

    def _bury(self, ticket: Ticket, delivery: FileDelivery) -> None:
        name, why = self._subscription.dead_letter, f"its process died with it {ticket.deaths} times"
        if name is not None:
            origin, group = self._subscription.name, self._subscription.group
            letter = Outgoing(
                name=name,
                body=delivery.body,
                key=delivery.key,
                message_id=delivery.message_id,
                headers=dead_letter_headers(delivery.headers, why, "ProcessDied", origin, group, ticket.attempt),
            )
            if error := self._connection.put(letter):
                self._end(delivery.ticket, RELEASE)
                raise BrokerUnavailable(f"a dead letter could not be written: {error}")
        self._end(delivery.ticket, ACK)
        log.error("message %s of %r goes to %r: %s", delivery.message_id, self._subscription.name, name, why)

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        if any(isinstance(settlement.outcome, DeadLetter) for settlement in settlements):
            raise Unsupported("files have no dead letters of their own; the runtime publishes them")
        return await self._connection.work(self._settle, settlements)

    def _settle(self, settlements: Sequence[Settlement]) -> list[SettleError]:
        """Return `LeaseLost` for each delivery if the source is closed or the directory was removed.

        While we hold our lock, no other process touches our folder, so `_out` is correct.
        """
        lost: list[SettleError] = []
        with self._mutex:
            for delivery, outcome in ((one.delivery, one.outcome) for one in settlements):
                assert isinstance(delivery, FileDelivery)
                try:
                    if self._closed:
                        raise FileNotFoundError
                    if delivery.ticket in self._out:
                        self._end(delivery.ticket, outcome)
                except FileNotFoundError:
                    lost.append(LeaseLost(delivery, "it was returned to the queue"))
            if settlements and not self._closed:
                self._connection.sync(self._mine)
                self._connection.sync(self._ready)
        return lost

    def _end(self, ticket: Ticket, outcome: Outcome) -> None:
        if isinstance(outcome, Retry):
            due = time.time_ns() + int((outcome.after or 0.0) * 1e9)
            attempt = ticket.attempt - (not outcome.counted)
            self._move(ticket, replace(ticket, attempt=attempt, due=due, deaths=0))  # its process lives
        elif outcome is RELEASE:
            self._move(ticket, replace(ticket, attempt=ticket.attempt - 1))
        else:
            (self._mine / str(ticket)).unlink()
        self._out.discard(ticket)

    def _move(self, ticket: Ticket, back: Ticket) -> None:
        os.rename(self._mine / str(ticket), self._ready / str(back))

    async def stop(self) -> None:
        self._stopped.set()

    async def flush(self, deadline: float) -> None:
        """There is nothing to flush, because `settle` returns when everything is on the disk."""
        self._connection.alive()

    async def close(self) -> None:
        self._stopped.set()
        await asyncio.to_thread(self._close)

    def _close(self) -> None:
        """If this fails half way, our lock is free, and the next process takes over the rest."""
        with self._mutex:
            if not self._closed:
                self._closed = True
                with self._lock, suppress(OSError):
                    self._return_all(self._mine, died=False)

    def health(self) -> Health:
        return Health(not self._closed, "closed" if self._closed else "")
