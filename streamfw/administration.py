"""What a broker tells about its queues, for the command line and for programs: their status and their dead letters."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from datetime import datetime
from typing import ClassVar

import msgspec

from streamfw.contract import Contract

from .message import Message
from .subscription import Subscription

__all__ = [
    "Administration",
    "DeadLetters",
    "Detail",
    "Details",
    "Finished",
    "MessageHistory",
    "Pausing",
    "QueueStatus",
    "Retrying",
    "RetryingMessage",
]


class QueueStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The messages of one name for one group. None: the broker does not know.

    - `group`: empty for messages that wait for the first group of this name. Dead letters usually do.
    - `waiting`: messages that a consumer could take now. `delayed`: messages whose time has not come.
    - `in_work`: messages that consumers have taken and not settled.
    - `oldest`: seconds since the oldest waiting message was published. 0: nothing waits.
    - `consumers`: open subscriptions, usually one per process and subscriber.
    - `unread`: seconds since a consumer was last there, to the minute.
    - `paused`: whether no process handles its messages, until somebody resumes it.
    """

    name: str
    group: str
    waiting: int | None = None
    delayed: int | None = None
    in_work: int | None = None
    oldest: float | None = None
    consumers: int | None = None
    unread: float | None = None
    paused: bool = False


class DeadLetters(ABC):
    """The dead letters at one name, for the command line and for programs."""

    @abstractmethod
    async def list(self, limit: int = 100) -> Sequence[Message]:
        """Return the oldest `limit` letters, with error and origin in their headers. They stay where they are."""

    @abstractmethod
    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """Put these letters (None: all) back to where they came from. Only the group that failed gets them, with
        attempts at zero. Return their number. Letters with the same message id are told apart.

        Raises `NotPutBack` if some letters cannot be returned to their group alone. The others were put back.
        """

    @abstractmethod
    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """Discard these letters (None: all). Return their number."""


class Administration(Contract):
    """For a connection: what the commands ``status``, ``peek``, ``dlq`` and ``forget`` need."""

    peek_delivers: ClassVar[bool] = False
    """Whether `peek` may count as a delivery, so that repeating it turns waiting messages into dead letters."""

    @abstractmethod
    async def queues(self, subscriptions: Sequence[Subscription] = ()) -> Sequence[QueueStatus]:
        """Return the status of every queue: each name with each of its groups, and with an empty group what waits for
        the first one.

        A server that does not list its queues returns those of `subscriptions` and of their dead letters, if they
        exist. Without any, it raises `Unsupported`. Reads much on a busy server, so do not call it often.
        """

    async def count_delayed(self, subscription: Subscription) -> int | None:
        """Return a group's delayed messages and retries, if `queues` leaves them out because counting them is slow."""
        return None

    def allow_estimates(self) -> None:
        """Let later calls of `queues` on this connection estimate `in_work` and `oldest` of long queues, if that is
        cheaper. The dashboard does this, because it asks often."""

    @abstractmethod
    async def peek(self, subscription: Subscription, limit: int = 100) -> Sequence[Message]:
        """Return the oldest `limit` messages that wait for a group, and leave them there. An empty group: those that
        wait for the first one. Nothing, if there is no such queue."""

    @abstractmethod
    async def dead_letters(self, name: str) -> DeadLetters:
        """Return the dead letters at `name`, for example ``orders.dead``."""

    @abstractmethod
    async def withdraw(self, name: str, group: str) -> int:
        """Remove a group with its waiting messages. Return their number.

        After the last group of a name is removed, new messages are kept for the next group, as before the first one. A
        reply inbox (`REPLY_PREFIX`) is removed completely.
        """


class RetryingMessage(Message, gc=False, kw_only=True):
    """A message that waits for its next `attempt`, until `due` (seconds since 1970). `error` is its last one, or empty.
    `holds_key`: the later messages of its key wait too."""

    error: str = ""
    due: float = 0.0
    holds_key: bool = False


class Retrying(Contract):
    """For a connection: lists the messages that wait for a retry, and ends their pauses."""

    @abstractmethod
    async def retries(self, subscription: Subscription, limit: int = 100) -> Sequence[RetryingMessage]:
        """Return up to `limit` waiting retries of a group, and leave them there."""

    @abstractmethod
    async def retry_now(self, subscription: Subscription, message_ids: Sequence[str]) -> int:
        """Make these retries due, and return their number. Retries that wait in a process are left out."""


class Pausing(Contract):
    """For a connection: pauses a queue on the server, for all processes."""

    @abstractmethod
    async def pause(self, name: str, group: str | None = None) -> Sequence[str]:
        """Pause a group of a queue, or all groups, until `resume`. Return the paused groups."""

    @abstractmethod
    async def resume(self, name: str, group: str | None = None) -> Sequence[str]:
        """Let paused groups continue. Return their names."""


class Finished(msgspec.Struct, frozen=True):
    """A finished message.

    - `outcome`: done, dropped or dead letter. `attempt`: the last one. `worker`: the process that handled it.
    """

    queue: str
    group: str
    message_id: str
    key: str | None
    outcome: str
    attempt: int
    worker: str
    published_at: datetime
    finished_at: datetime


class MessageHistory(Contract):
    """For a connection: remembers finished messages."""

    @abstractmethod
    async def history(
        self, name: str, *, message_id: str | None = None, key: str | None = None, limit: int = 100
    ) -> Sequence[Finished]:
        """Return the finished messages of a queue, the latest first. Nothing, if the queue keeps no history."""


class Detail(msgspec.Struct, frozen=True, kw_only=True):
    """A table about one kind of broker. A cell that is None is unknown. `problems`: what is wrong in it, as pairs of a
    heading and a reason."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str | int | None]]
    problems: Sequence[tuple[str, str]] = ()


class Details(Contract):
    """For a connection: further tables for the dashboard, such as the lag of each partition."""

    @abstractmethod
    async def details(self, subscriptions: Sequence[Subscription] = ()) -> Sequence[Detail]:
        """Return the tables that concern these subscriptions. Without any, those of the whole server."""
