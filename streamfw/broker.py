"""The contract between the core and a broker.

Theory of operation
    A `Broker` is configuration. Constructing one does no I/O. `Broker.connect()` opens a `Connection`, and a connection
    opens one `Source` per subscription. Only connections and sources do I/O.

    Only the pump of a subscriber calls its source:

        open -> fetch, fetch, ...          -> stop -> flush -> close
                   settle, settle, ... (at the same time)

    These rules make all brokers look the same to the runtime:

    - `fetch` is never cancelled, because that could leave claimed messages that no worker gets. `stop()` makes a
      pending fetch return ``()``. Otherwise a fetch waits until it has a message. If a claim fails half way, fetch
      returns the messages that it has, or releases them.
    - `settle` records outcomes. It never waits for another delivery. `Capabilities.settlement` says what its return
      means. `flush` waits until everything recorded is durable.
    - `settle` and `fetch` may run at the same time, but each only once.
    - When `fetch` raises a transient `BrokerError`, the runtime waits (with growing, random pauses) and calls `reopen`
      until it works. Then it fetches again. Before `reopen` returns, the source sets `Delivery.lost` on all deliveries
      that did not survive. The others are settled on the reopened source.
    - When `settle` raises a transient `BrokerError`, the runtime repeats it with the same settlements. So a source must
      accept a settlement twice. If it has already taken effect, that is no error.
    - `settle` *returns* errors about single deliveries. It never raises them.
    - Messages of one key from one publisher are fetched in the order published, and so are those that were released
      without a pause. Over all members of a group, and across failures, this holds only for ordered subscriptions
      (`Subscription.ordered_by`, `Capabilities.ordered_by`).
    - Everything is called in one event loop. Run blocking code in a thread.

    To write a broker, implement the four abstract classes below and run `streamfw.testing.conformance`.
    ``docs/writing-a-broker.md`` builds one step by step.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import datetime
from typing import Any, ClassVar, Final, Literal, Protocol, TypeAlias, runtime_checkable

import msgspec

from streamfw.deprecated.imports import keep_names
from streamfw.deprecated.members import place_of, released_broker, renamed_method

from .administration import DeadLetters, QueueStatus
from .brokerkit.addresses import address_of_url
from .brokerkit.cancellation import to_its_end
from .delivery import Delivery
from .errors import BrokerError, PublishError, SettleError, Unsupported, redact
from .limit import LimitKind, Permits, Rates
from .marks import Marks
from .message import Headers, Message, Outgoing
from .outcome import Outcome
from .relay_registry import RelayRegistry
from .tracked_messages import TrackedMessages

__all__ = [
    "REPLY_PREFIX",
    "Broker",
    "Capabilities",
    "Connection",
    "DeadLetters",
    "Delivery",
    "Health",
    "NamesQueue",
    "Order",
    "Position",
    "PumpControl",
    "QueueStatus",
    "Route",
    "Routed",
    "Settlement",
    "Source",
    "Subscription",
    "UnitOfWork",
]

Order = Literal["key", "partition"]
Position: TypeAlias = Literal["earliest", "latest"] | datetime | Mapping[int, int]
"""A position in a log: the first stored message, the end, the first message published at or after a time (with a time
zone), or an offset per partition."""
REPLY_PREFIX: Final = "streamfw.reply."
"""The prefix of reply inboxes, for brokers without their own form of replies."""


class Settlement(msgspec.Struct, gc=False):
    """A delivery and its outcome:

    - `Ack`, or `Drop`, which means the same to a source.
    - `Retry` with its seconds, never None (with `Capabilities.retry`).
    - `DeadLetter` (with `Capabilities.dead_letter`).
    - `RELEASE` (with `Capabilities.release`).
    """

    delivery: Delivery
    outcome: Outcome


class Capabilities(msgspec.Struct, frozen=True, kw_only=True):
    """What a broker can do by itself. The runtime provides `retry`, `attempts` and `dead_letter` for brokers without
    them. `App.build()` refuses missing `ordered_by` and `transactions`. Publishing refuses a `delay` or `priority` with
    `Rejected`, and a body above `max_body` with `TooLarge`. Everything else raises `Unsupported`.

    - `settlement`: what the return of `Source.settle` means. ``immediate``: durable. ``grouped``: durable when the
      claim of the message ends. ``positional``: durable when the position is committed. ``sent``: on its way.
    - `retry`: takes back a single message and delivers it again later. Otherwise the runtime keeps the message and
      retries in the process. It also does that for pauses below `retry_after` seconds, and for messages of a lane,
      unless later ones may pass them (`overtaking`).
    - `longest_pause`: seconds that a message may wait in the process for a retry, because a server may take it back
      afterwards. None: no limit. `App.build()` refuses longer pauses, and a longer `Retry` is shortened.
    - `delay`: the largest delay in seconds after the due time of ``publish(delay=)`` and `Retry`. Messages never come
      early. None: no delayed publishing.
    - `release`: takes back a single message without counting an attempt. Otherwise only `close` does.
    - `attempts`: ``durable`` counts survive the process, and a delivery counts if its process died. Then the source
      also ends messages that killed their process in each of the `Subscription.attempts`. It moves them to the dead
      letters without another delivery, and spares those that only happened to be in the process. ``process``: counts of
      this process only.
    - `dead_letter`: `settle` moves a message to the dead letters in one step, with the headers in `streamfw.message`
      (`ERROR` and the following ones) and attempt 1, and `Connection.dead_letters` works. Otherwise the runtime
      publishes the dead letter and settles the original after the confirm. Then `Connection.dead_letters` may work too.
    - `ordered_by`: the orders that hold over all processes of a group.
    - `limits`: the kinds of `Limit` that hold over all processes of a group; see `Subscription.permits`.
    - `priorities`, `transactions`, `replies`, `seek`, `tombstones`: whether the broker has them.
      `publishing_transactions`: what a handler publishes on this broker is part of its transaction.
    - `priorities_option`: the broker's option that enables priorities, for errors.
    - `unique`: publishes messages with `Outgoing.unique`, and has `Connection.cancel` and `Connection.reschedule`.
    - `store`: `Connection.transaction` and `Connection.marks` work. So it can be the store of an inbox, of an outbox,
      and of transactional handlers on other brokers.
    - `schedules`: `Connection.fired` and `Connection.fire` work, so it can store when periodic work was last due.
    - `kept`: messages published before the first group subscribes are kept for it. Otherwise the publisher gets
      `Unroutable`.
    - `prefetch`: the initial number of messages to fetch ahead.
    - `max_body`: the largest body in bytes. None: no limit.
    """

    settlement: Literal["immediate", "grouped", "positional", "sent"] = "immediate"
    retry: bool = False
    retry_after: float = 0.0
    overtaking: bool = False
    longest_pause: float | None = None
    delay: float | None = None
    release: bool = False
    attempts: Literal["durable", "process"] = "process"
    dead_letter: bool = False
    ordered_by: frozenset[Order] = frozenset()
    limits: frozenset[LimitKind] = frozenset()
    priorities: bool = False
    priorities_option: str | None = None
    transactions: bool = False
    publishing_transactions: bool = False
    replies: bool = False
    seek: bool = False
    tombstones: bool = False
    store: bool = False
    schedules: bool = False
    unique: bool = False
    kept: bool = True
    prefetch: int = 100
    max_body: int | None = None


@renamed_method("vouch", "claims_valid_for", look="check")
class PumpControl(Protocol):
    """How a source holds its pump while deliveries move to another process. Costs a comparison per message."""

    def hold(self) -> None:
        """Start nothing new. Running handlers continue, and queued messages stay queued."""

    async def quiesce(self, seconds: float, finish: Callable[[Delivery], bool] | None = None) -> bool:
        """Wait at most `seconds` until no handler runs and everything is settled. Return whether that is so.

        Then also handle queued messages that match `finish`, within the same time. Call `hold` first. Do not call it
        within `Source.settle`, because it waits for that.
        """

    def release(self, drop: Callable[[Delivery], bool] | None = None) -> Sequence[Delivery]:
        """Continue. Deliveries that match `drop` have moved to another process. Running ones are marked `lost`. The
        others are dropped without being settled, and returned."""

    def take_back(self, wanted: Callable[[Delivery], bool]) -> Sequence[Delivery]:
        """Remove and return matching deliveries that have not begun, in order. They are neither handled nor settled
        here. Running deliveries stay, and so do those that wait for a retry."""

    def ended(self, outcome: Outcome, count: int) -> None:
        """Count messages that the source has ended without a delivery, as `DeadLetter` or `Drop`."""

    def claims_valid_for(self, seconds: float, check: Callable[[], None]) -> None:
        """For sources with leases: no current delivery expires within `seconds`. Before a handler begins later than
        that, `check` is called. It marks lost deliveries and calls this method again.

        A source calls this from a timer, well before the time is over. It is late only if the process was suspended or
        a handler blocked the event loop. Then its own timers are late too, and no worker must begin before the check.
        """


Route: TypeAlias = Callable[[str | None, Headers], bool]
"""Returns whether a message with this key and these headers is accepted."""


@runtime_checkable
class Routed(Protocol):
    """A source object that knows under which other names messages reach it. Any object with this method counts.

    If the server routes messages by rules (bindings, patterns), `streamfw.testing.TestApp` applies the same rules in
    memory.
    """

    def route(self, name: str) -> Route | None:
        """Return which messages published to `name` reach this source. None: the name does not lead here.

        If any source object claims a name, messages to it reach only these sources and subscribers to the plain name.
        If no rule leads to a source's own name, that name reaches it. The name of its dead letters never does. Each
        message arrives once.

        Raises `ValueError` for an invalid object, and `Unsupported` if only the server knows the rules.
        """


@runtime_checkable
class NamesQueue(Protocol):
    """A source object that names the queue of its messages; see `Broker.queue_of`. Any object with this method
    counts."""

    def queue_of(self, group: str) -> Hashable:
        """Return an identifier of the queue that holds the messages of a group."""


class Subscription:
    """One subscriber's resolved and checked options, for opening its source.

    - `name`, `group`: what it subscribes to, and the group that shares the messages. Any text. A broker quotes them, or
      refuses them in `Broker.mistakes`.
    - `source`: the broker's own source object, or None for a plain name.
    - `attempts`: the largest number of deliveries. None: no limit.
    - `dead_letter`: the name for dead letters. None: they are discarded.
    - `timeout`: seconds that a handler may take.
    - `member`: names this process for people. It is the same for all subscriptions and may be empty, so do not use it
      to identify owners.
    - `elsewhere`: it belongs to another broker, and its handlers only run in transactions of this one. Such a
      subscription is never opened. It counts for the checks of all subscriptions together.
    - `pump`: available when the source is opened.
    - `permits`: limits that hold over all processes of the group. The source divides them among the processes, or does
      nothing if only one process at a time gets messages. None: there are none.
    - `workers`, `prefetch`, `max_bytes`, `batch` (its size): used by the runtime. A broker may size something by them.
    """

    __slots__ = (
        "attempts",
        "batch",
        "dead_letter",
        "elsewhere",
        "group",
        "max_bytes",
        "member",
        "name",
        "ordered_by",
        "permits",
        "prefetch",
        "pump",
        "source",
        "timeout",
        "transactional",
        "workers",
    )

    def __init__(
        self,
        name: str,
        group: str = "default",
        *,
        source: object | None = None,
        workers: int = 1,
        ordered_by: Order | None = None,
        attempts: int | None = None,
        dead_letter: str | None = None,
        prefetch: int = 1000,
        max_bytes: int = 64 * 1024 * 1024,
        batch: int | None = None,
        timeout: float | None = None,
        transactional: bool = False,
        member: str = "",
        elsewhere: bool = False,
        permits: Permits | None = None,
        pump: PumpControl | None = None,
    ) -> None:
        self.name = name
        self.group = group
        self.source = source
        self.workers = workers
        self.ordered_by = ordered_by
        self.attempts = attempts
        self.dead_letter = dead_letter
        self.prefetch = prefetch
        self.max_bytes = max_bytes
        self.batch = batch
        self.timeout = timeout
        self.transactional = transactional
        self.member = member
        self.elsewhere = elsewhere
        self.permits = permits
        self.pump: PumpControl = pump if pump is not None else _NoPump()

    def __repr__(self) -> str:
        return f"Subscription({self.name!r}, group={self.group!r})"


@renamed_method("vouch", "claims_valid_for", look="check")
class _NoPump:
    """Used when a source runs without a runtime."""

    def hold(self) -> None: ...

    async def quiesce(self, seconds: float, finish: Callable[[Delivery], bool] | None = None) -> bool:
        return True

    def release(self, drop: Callable[[Delivery], bool] | None = None) -> Sequence[Delivery]:
        return ()

    def take_back(self, wanted: Callable[[Delivery], bool]) -> Sequence[Delivery]:
        return ()

    def ended(self, outcome: Outcome, count: int) -> None: ...

    def claims_valid_for(self, seconds: float, check: Callable[[], None]) -> None: ...


class Health(msgspec.Struct, frozen=True):
    """`ok`, and the reason in one line, without credentials."""

    ok: bool
    detail: str = ""


class UnitOfWork(ABC):
    """A transaction for one delivery or batch. The handler's writes through `connection` and the settlement take effect
    together.

    It is entered before the handler. For an acknowledgement, the runtime calls `finish` once inside. For any other
    outcome it leaves without `finish`, which rolls back, and then settles as usual.
    """

    connection: Any
    publishes: ClassVar[bool] = False
    """Whether messages that the handler publishes on the same broker go through `publish`, and become visible with the
    commit or never."""

    def belongs_to(self, connection: Connection) -> bool:
        """Return whether it was begun on this connection. Only called if it `publishes`."""
        return False

    async def execute(self, sql: str, values: Sequence[object]) -> None:
        """Execute a statement of its own store, in turn with the handler's publishes. Raises `BrokerError`."""
        raise Unsupported(f"{type(self).__name__} executes no statements")

    def at_commit(self, effect: Callable[[], None]) -> None:
        """Call `effect` when it is committed. Only for transactions in memory, which have no rows."""
        raise Unsupported(f"{type(self).__name__} keeps no effects")

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """Publish in this transaction; see `Connection.publish`. Only called if it `publishes`."""
        raise Unsupported(f"{type(self).__name__} does not publish")

    async def emit(self, messages: Sequence[Outgoing], group: str) -> Sequence[PublishError | None]:
        """Publish in this transaction for one group of subscribers; see `Connection.emit`."""
        return await self.publish(messages)

    @abstractmethod
    async def finish(self, outcome: Outcome) -> None:
        """Settle *in this transaction*. `ACK` commits the handler's writes and the end of the message together. Any
        other outcome rolls the writes back and then settles.

        If the delivery no longer belongs to this process, everything is rolled back and `SettleError` is raised.
        """


class Source(ABC):
    """An open subscription. One pump uses it; see the module's theory of operation.

    `forgot` is set for reply inboxes (`REPLY_PREFIX`). A source that does not store replies calls it, with the reason,
    if replies to earlier requests were lost.
    """

    forgot: Callable[[BrokerError], None] | None = None

    @abstractmethod
    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Wait for messages. Return 1 to `limit` messages with about `max_bytes` of bodies. A larger message comes
        alone. Return ``()`` only after `stop`.

        Raises `BrokerError`. After a transient one, the runtime calls `reopen`. Any other ends the app.
        """

    @abstractmethod
    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """Record these outcomes. Return an error for each delivery that no longer belongs to this source, and
        `SettleBlocked` for each that must be settled again. An empty result means success.

        `Capabilities.settlement` says what the return means. Accepts deliveries from before a `reopen`, and returns
        errors for those that did not survive it. After `close`, it returns an error for every delivery or raises
        `BrokerClosed`. An undeclared outcome raises `Unsupported`, and then nothing is settled.
        """

    def can_retry(self, delivery: Delivery) -> bool:
        """Return whether a `Retry` of this delivery can be settled, with `Capabilities.retry`. If not, for example
        because a copy would be too large, the runtime retries in the process. Must not raise."""
        return True

    @abstractmethod
    async def stop(self) -> None:
        """Stop new deliveries. A pending `fetch` returns ``()`` soon, and so do later ones. Current deliveries stay
        claimed and can be settled.

        Messages of an unfinished claim are released, or returned and then released by `close`. Calling it again does
        nothing.
        """

    @abstractmethod
    async def flush(self, deadline: float) -> None:
        """Wait until everything recorded is durable, at most until `deadline` (seconds of the loop's clock). The rest
        is delivered again. No `settle` is running."""

    @abstractmethod
    async def close(self) -> None:
        """Release unsettled deliveries without counting an attempt, and free everything. Others get the messages within
        10 s, or at once if the server allows it.

        Includes `stop`. Calling it again does nothing. Never raises for a broken or closed connection.
        """

    async def reopen(self) -> None:  # noqa: B027 - the default is meant: a source in process has nothing to open
        """Open again after a transient error of `fetch`, and mark lost deliveries.

        No fetch is pending. Raises `BrokerError` if it fails. The default has nothing to open.
        """

    def note_attempt(self, delivery: Delivery) -> None:  # noqa: B027 - the default is meant: most logs cannot store it
        """The runtime retries this delivery in the process, and `Delivery.attempt` is the number of the next attempt.
        Store it if the broker can, so that another process goes on counting. Must not raise."""

    def holds_back(self, delivery: Delivery) -> bool:
        """Return whether messages behind this unsettled delivery are already settled. They would be repeated if it did
        not end before the last commit of the position. For positional sources. Called while the pump is held."""
        return False

    def remainder(self, seconds: float) -> Sequence[Delivery]:
        """Return messages that were not fetched yet and hold back settled ones, such as the rest of a transaction. For
        positional sources. A drain that has `seconds` left calls it after `stop`, until it returns nothing."""
        return ()

    async def seek(self, to: Position) -> None:
        """Continue at another position, in the partitions of this source. Only with `Capabilities.seek`.

        Queued messages are dropped, running ones are marked `Delivery.lost`, and the committed position of the group
        moves, also backwards. Raises `BrokerError` if nothing has moved, and `ValueError` for a partition of another
        process.
        """
        raise Unsupported(f"{type(self).__name__} cannot seek")

    def transaction(self, deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
        """Return a transaction for these deliveries: one, or a whole batch, which then has one outcome. Only with
        `Capabilities.transactions`."""
        raise Unsupported(f"{type(self).__name__} has no transactions")

    def health(self) -> Health:
        """Return whether this source can deliver, without I/O."""
        return Health(True)

    def gauges(self) -> Mapping[str, float]:
        """Return current values for the app's metrics. ``lag`` becomes ``streamfw_source_lag``. None by default.

        A log reports ``lag`` (messages between the settled position and the end of its partitions), ``open`` (fetched
        and unsettled messages) and ``partitions``. Called on request, after `Connection.open`, from any thread, and
        without I/O.
        """
        return {}


class Connection(ABC):
    """An open connection to a broker, for the life of an app. It publishes and opens sources.

    It survives network failures and reconnects when it is next used. Closing it closes its sources. After that, its
    methods and those of its sources raise `BrokerClosed`. Exceptions are `Source.health`, which still works, and
    `Source.stop` and `Source.close`, which may return without doing anything.
    """

    async def begin(self) -> None:  # noqa: B027 - a broker in process has nothing to connect to
        """Connect to the server. `Broker.connect` calls it once. Raises `BrokerError`."""

    async def close(self) -> None:  # noqa: B027 - and nothing to close
        """Close everything that it has opened, within a few seconds. Also called after a failed `begin`. Calling it
        again does nothing. Never raises for an unreachable server."""

    @abstractmethod
    async def open(self, subscription: Subscription) -> Source:
        """Register the group and open its source. Raises `BrokerError`. Nothing is delivered before it returns.

        Called concurrently for the subscribers of an app. If it is cancelled, nothing stays open.

        A group stays registered when its sources close, and collects messages meanwhile. The first group of a name gets
        everything published before, with `Capabilities.kept`. Later groups get new messages, or everything stored in a
        log. Sources of one group share the messages, also within one connection. Without `Capabilities.kept`, this also
        creates the queue for `Subscription.dead_letter`.
        """

    @abstractmethod
    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """Publish, and wait until the broker has accepted the messages. Return one answer per message, in order, or an
        empty sequence if all were accepted.

        Called concurrently. If it is cancelled, the result is unknown. A message that cannot be published fails alone.
        If a broker's statement fails as a whole, the broker repeats it for each message. An unreachable server is an
        answer too: `Unavailable` or `OutcomeUnknown`. Only `BrokerClosed` is raised. Publishers choose message ids and
        may repeat them. Both messages are published then.
        """

    async def emit(self, messages: Sequence[Outgoing], group: str) -> Sequence[PublishError | None]:
        """Publish to the subscribers of one group, which subscribe to `Broker.emitted_source`. Like `publish`, but a
        broker whose log can hold messages without a queue writes them there. The default has none, and publishes."""
        return await self.publish(messages)

    async def expect(self, subscriptions: Sequence[Subscription]) -> Sequence[str]:
        """Check all subscriptions of an app before they are opened. Return warnings, for example about too few free
        connections on the server. Raises `BrokerError`. The default has nothing to check."""
        return ()

    @abstractmethod
    async def check(self) -> Health:
        """Ask the server. An unreachable server is an unhealthy answer, not an error."""

    async def withdraw(self, name: str, group: str) -> int:
        """Remove a group with its waiting messages. Return their number.

        After the last group of a name is removed, new messages are kept for the next group, as before the first one. A
        reply inbox (`REPLY_PREFIX`) is removed completely.
        """
        raise Unsupported(f"{type(self).__name__} cannot forget a group")

    async def dead_letters(self, name: str) -> DeadLetters:
        """Return the dead letters at `name`, for example ``orders.dead``."""
        raise Unsupported(f"{type(self).__name__} cannot list dead letters")

    def transaction(self) -> AbstractAsyncContextManager[UnitOfWork]:
        """Return a new transaction for a handler on another broker. `UnitOfWork.finish` with an `Ack` commits it. With
        `Capabilities.store`."""
        raise Unsupported(f"{type(self).__name__} has no transactions for other brokers")

    def marks(self) -> Marks:
        """Return the marks of handled messages. With `Capabilities.store`."""
        raise Unsupported(f"{type(self).__name__} stores no marks")

    def relays(self) -> RelayRegistry:
        """Return the registry for one relay of an outbox. With `Broker.registers_relays`."""
        raise Unsupported(f"{type(self).__name__} registers no relays")

    def tracked(self) -> TrackedMessages:
        """Return the messages that no consumer has acknowledged yet. With `Capabilities.store`."""
        raise Unsupported(f"{type(self).__name__} stores no tracked messages")

    async def cancel(self, name: str, *, message_id: str | None = None, unique_key: str | None = None) -> bool:
        """Remove a message that still waits at `name`. Return whether there was one. Give one of the two. With
        `Capabilities.unique`."""
        raise Unsupported(f"{type(self).__name__} cannot cancel messages")

    async def reschedule(
        self, name: str, delay: float, *, message_id: str | None = None, unique_key: str | None = None
    ) -> bool:
        """Deliver a waiting message `delay` seconds from now, earlier or later than before. Otherwise like `cancel`."""
        raise Unsupported(f"{type(self).__name__} cannot reschedule messages")

    async def rates(self) -> Rates:
        """Return the store of rates; see `Limit`. Raises `BrokerError`."""
        raise Unsupported(f"{type(self).__name__} stores no rates: name a broker on Postgres with Limit(store=)")

    async def define_schedule(self, schedule: str, rule: str, now: float) -> str | None:
        """Store the rule of a schedule. If it had another one, return that, and count the schedule as fired `now`.
        The default stores nothing."""
        return None

    async def has_unfinished(self, name: str) -> bool:
        """Return whether a message at `name` waits, is delayed or is being handled. The default asks `queues`."""
        return any(one.waiting or one.delayed or one.in_work for one in await self.queues() if one.name == name)

    async def fired(self, schedule: str, now: float) -> float:
        """Return when a schedule fired last, in seconds since 1970. A new one counts as fired `now`. With
        `Capabilities.schedules`."""
        raise Unsupported(f"{type(self).__name__} stores no schedules")

    async def fire(self, schedule: str, last: float, at: float, firings: Sequence[Outgoing]) -> bool:
        """Publish `firings`, and note that the schedule fired last at `at`, in one step. Return False and do nothing if
        it did not fire last at `last`, because another process was faster. With `Capabilities.schedules`."""
        raise Unsupported(f"{type(self).__name__} stores no schedules")

    async def queues(self, subscriptions: Sequence[Subscription] = ()) -> Sequence[QueueStatus]:
        """Return the status of every queue: each name with each of its groups, and with an empty group what waits for
        the first one.

        A server that does not list its queues returns those of `subscriptions` and of their dead letters, if they
        exist. Without any, it raises `Unsupported`. Reads much on a busy server, so do not call it often.
        """
        raise Unsupported(f"{type(self).__name__} cannot tell what waits")

    async def peek(self, subscription: Subscription, limit: int = 100) -> Sequence[Message]:
        """Return the oldest `limit` messages that wait for a group, and leave them there. An empty group: those that
        wait for the first one. Nothing, if there is no such queue."""
        raise Unsupported(f"{type(self).__name__} cannot show waiting messages")


@released_broker
class Broker(ABC):
    """A configured broker. Constructing it does no I/O. Its `repr` shows no password.

    A package registers its URL scheme in the entry-point group ``streamfw.brokers``. The broker is created as
    ``Factory(url, **options)``. Its options are the keyword-only parameters of the constructor, and the configuration
    checks them by name and annotation. A `ValueError` of the constructor becomes a `ConfigError` with the path of its
    key. One broker may have several connections at the same time.
    """

    capabilities: Capabilities = Capabilities()
    registers_relays: ClassVar[bool] = False
    """True for a store that keeps the outboxes of several apps apart; see `Connection.relays`."""
    reply_patterns: ClassVar[tuple[str, ...]] = (f"{REPLY_PREFIX}*",)
    """The addresses that handlers may reply to, as `fnmatch` patterns. ``replies_to=`` overrides them."""

    def __init__(self, url: str) -> None:
        self.url = url

    @abstractmethod
    def new_connection(self) -> Connection:
        """Construct a connection, without I/O. `connect` begins and closes it."""

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Connection]:
        """Connect for the life of the context. Raises `BrokerError` if the server is unreachable or refuses."""
        connection = self.new_connection()
        try:
            await connection.begin()
            yield connection
        finally:
            await to_its_end(connection.close())

    def capabilities_of(self, subscription: Subscription) -> Capabilities:
        """Return the capabilities for one subscription, if they depend on its source object."""
        return self.capabilities

    def mistakes(self, subscription: Subscription) -> Iterable[str]:
        """Return what this broker cannot do for a subscription, as sentences. Called at build, before any I/O.

        The core already checks everything that follows from the capabilities.
        """
        if subscription.source is not None:
            yield f"{type(subscription.source).__name__} is not a source of {type(self).__name__}"

    def mistakes_of_all(self, subscriptions: Sequence[Subscription]) -> Iterable[str]:
        """Return what this broker cannot do for all subscriptions of an app together, such as too many connections.
        Called once at build, before any I/O. None by default."""
        return ()

    def connections(self, subscriptions: Sequence[Subscription]) -> int | None:
        """Return how many connections a process with these subscriptions may open, if the server limits their number.
        Otherwise None."""
        return None

    def queue_of(self, subscription: Subscription) -> Hashable:
        """Return an identifier of the queue that holds the messages of a subscription. Subscriptions with the same one
        share its messages. `App.build()` refuses that for subscriptions of different names or groups. Called before any
        I/O, also for subscriptions with mistakes.

        By default, each group of a name has its own queue, unless the source object says otherwise (`NamesQueue`).
        """
        source = subscription.source
        if isinstance(source, NamesQueue):
            return source.queue_of(subscription.group)
        return place_of(source, subscription.group, (subscription.name, subscription.group))

    def ordered_source(self, name: str) -> str | object:
        """Return what to subscribe to for messages of `name` in order by key, if a plain name may not keep it."""
        return name

    def emitted_source(self, name: str) -> str | object:
        """Return what to subscribe to for messages of `name` that were published with `Connection.emit`, in order by
        key."""
        return self.ordered_source(name)

    def decoder(self, subscription: Subscription, annotation: object) -> Callable[[Any], Any] | None:
        """Return the decoder from this subscription's bodies to `annotation`. None: bodies are bytes, and the codec
        decodes them."""
        return None

    def caller_transaction(self, connection: object) -> UnitOfWork:
        """Return the caller's own open transaction, for ``publish(.., using=connection)``. Only its `publish` is used.

        Raises `Unsupported` if this broker cannot publish in it, and `ValueError` if no transaction is open.
        """
        raise Unsupported(f"using=: {self.describe()} cannot publish in a transaction of {type(connection).__name__}")

    def address(self) -> str:
        """Return its URL in one spelling, without credentials and options. Stored messages name their broker by it."""
        return address_of_url(self.url)

    def describe(self) -> str:
        """Describe the broker: its URL without the password."""
        return redact(self.url)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.describe()!r})"


keep_names(__name__)
