"""Declares queues, exchanges and bindings, and defines their names.

| for | the server has |
|---|---|
| the name `orders` | a fanout exchange ``orders`` |
| its group `shop` | a quorum queue ``orders.shop``, bound to it (a ``.`` in a group becomes ``+2E``) |
| its dead letters, `orders.dead` | an ordinary name; without a group, the quorum queue ``orders.dead`` |
| pauses | see `retry_queues`: ``orders.shop.retry``, and ``orders.delay`` for delayed publishing |

A queue does not tell whose it is. So the unbound exchange ``orders.shop.retry.0`` marks the queue of a group, and a
publish to the name ``orders.shop`` does not fall back to it. The rights for the retry queues cover that name.

The exchange of each name has ``<name>.kept`` as its alternate exchange, even if that does not exist. So dead letters
are stored as long as no group has subscribed to them.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

import aiormq
import msgspec

from streamfw.broker import Subscription
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.util.conversions import exact_text
from streamfw_rabbit.amqp.channel import FieldValue
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import AccessRefused, ChannelGone, NotFound, PreconditionFailed, TopologyMismatch
from streamfw_rabbit.settings import Declare, Settings

from .exchange import Binding, Exchange
from .queue import EXCHANGE_NAME, RabbitQueue, name_mistake
from .retry_queues import LEVELS, RETRY, Ladder
from .server_versions import ACTIVE_BY_PRIORITY, QUORUM_PRIORITIES, Version, require, require_arguments

log = logging.getLogger("streamfw.rabbit")

_TYPE: Final = "x-queue-type"
_SERVER_REMOVES: Final = ("x-message-ttl", "x-max-length", "x-max-length-bytes")
_KEPT: Final = ".kept"
_BUILT_IN: Final = frozenset({"direct", "fanout", "topic", "headers"})
# Delivery limit of the queue that stores dead letters. Listing them counts as a delivery.
_LOOKS: Final = 1_000_000
_COMMAND_INVALID: Final = 503
_UNKNOWN_TYPE: Final = "unknown exchange type '"
_PLUGIN: Final = "is the plugin enabled that brings the type?"
_LEFT_BEHIND: Final = (
    "%s: %r stays when the queue is deleted, because the server moves expired or surplus messages there; if each "
    "process has its own queue, give them one dead_letter=, or None"
)
_LADDER: Final = len(f".{RETRY}.{1000 * 2 ** (LEVELS - 1)}")


class Plan(msgspec.Struct, kw_only=True):
    """The queues and exchanges that one subscription needs. `exchange`: that of a plain name. The bindings come from a
    `RabbitQueue`."""

    where: str
    queue: str
    source: RabbitQueue
    declare: Declare
    arguments: dict[str, FieldValue]
    exchange: str | None = None
    bindings: Sequence[Binding] = ()
    dead_letter: str | None = None

    @property
    def is_single_active_quorum(self) -> bool:
        """Return whether this is a quorum queue with a single active consumer, as far as the subscriber says."""
        return self.source.type == "quorum" and "x-single-active-consumer" in self.arguments

    @property
    def dead_letter_key(self) -> str | None:
        """Return the routing key that the queue gives its dead letters, if the arguments state one."""
        key = self.arguments.get("x-dead-letter-routing-key")
        return key if isinstance(key, str) else None

    @property
    def dead_letter_on_demand(self) -> bool:
        """Return whether the dead letters are declared only with the first one. They are named after a temporary queue,
        so each process may leave its own behind. The server does not declare them, so it must not need them.
        Until the first letter, the server discards a message whose own ``expiration`` has passed."""
        source = self.source
        server_needs_them = source.type != "classic" or any(name in self.arguments for name in _SERVER_REMOVES)
        return self.dead_letter == f"{self.queue}.dead" and not source.lasting and not server_needs_them


def group_queue(name: str, group: str) -> str:
    """Return the name of a group's queue. It is unique, because the part behind the last dot is only the group."""
    return f"{name}.{group.replace('+', '+2B').replace('.', '+2E')}"


def mark_of(queue: str) -> str:
    """Return the name of the exchange that marks a group's queue."""
    return f"{queue}.{RETRY}.0"


def plan_of(subscription: Subscription, settings: Settings) -> Plan:
    """Return the plan for a plain name or a `RabbitQueue`.

    The server's own letters go to `listed_at`, so that ``on_dead_letter=`` changes no argument of an existing queue.
    The handler of that option leaves the name to the failing subscriber, which knows whether it may be declared.
    """
    queue, source = _queue_of(subscription)
    plain = subscription.source is None
    ordered = subscription.ordered_by is not None
    arguments = source.queue_arguments(settings.delivery_limit, ordered, subscription.listed_at)
    failing = subscription.letters_of
    if failing is not None and (key := plan_of(failing, settings).dead_letter_key) is not None:
        arguments["x-dead-letter-routing-key"] = key
    return Plan(
        where=f"{subscription!r}",
        queue=queue,
        source=source,
        declare=source.declare or settings.declare,
        arguments=arguments,
        exchange=exact_text(subscription.name) if plain else None,  # aiormq would declare the `str` of a member
        bindings=source.bindings(),
        dead_letter=subscription.listed_at if failing is None else None,
    )


def _queue_of(subscription: Subscription) -> tuple[str, RabbitQueue]:
    given = subscription.source
    if isinstance(given, RabbitQueue):
        return str(given.name), given
    queue = group_queue(subscription.name, subscription.group) if given is None else subscription.name
    return queue, RabbitQueue(subscription.name)


def plain_mistakes(subscription: Subscription) -> list[str]:
    """Return what is wrong with a plain name, its group and its dead letter, as sentences."""
    found = []
    if not subscription.group:
        found.append("a group has a name: group='' is none")
    if subscription.source is None:
        queue = group_queue(subscription.name, subscription.group)
        for what, name, longest in (
            ("name", subscription.name, EXCHANGE_NAME - len(_KEPT)),
            ("group", queue, EXCHANGE_NAME - _LADDER),
        ):
            if (mistake := name_mistake(name, longest)) is not None:
                found.append(f"{what} {name!r}: {mistake}")
        if subscription.name.startswith("amq."):
            found.append(f"name {subscription.name!r}: names that begin with 'amq.' are the server's own")
    dead = subscription.listed_at
    if dead is not None:
        if (mistake := name_mistake(dead, EXCHANGE_NAME - len(_KEPT))) is not None:
            found.append(f"dead_letter={dead!r}: {mistake}")
        elif subscription.source is None and dead == group_queue(subscription.name, subscription.group):
            found.append(f"dead_letter={dead!r}: this is the group's own queue; dead letters would come back for ever")
    return found


def plan_warnings(plan: Plan, ordered: bool) -> Iterator[str]:
    """Yield warnings about options that the server accepts, but that break what the subscriber asks for."""
    if plan.source.type != "quorum":
        return
    if ordered and plan.arguments.get("x-delayed-retry-type", "disabled") != "disabled":
        yield (
            "x-delayed-retry-type breaks the order of ordered_by=: after a restart, RabbitMQ delays the returned "
            "messages, and later ones overtake them. Move to a new queue without that argument, and use backoff="
        )
    if plan.source.exclusive_consumer and not plan.is_single_active_quorum:
        remedy = "Move to a new queue with single_active=True, or with type='classic'"
        if plan.declare != "declare":
            remedy += ". If this queue is a classic one, only say type='classic'"
        yield f"a quorum queue ignores exclusive_consumer=True, so several processes can work at once. {remedy}"


def retries(subscription: Subscription, settings: Settings) -> bool:
    """Return whether the server can wait for the pauses of this subscription. Its names may be invalid."""
    queue, source = _queue_of(subscription)
    declares = (source.declare or settings.declare) == "declare"
    return declares and source.retry and source.lasting and _can_have_ladders(queue)


def _can_have_ladders(queue: str) -> bool:
    """Return whether the names of its retry queues would be valid."""
    return len(queue) + _LADDER <= EXCHANGE_NAME


# Retry queues


def queue_ladder(queue: str, name: str = RETRY) -> Ladder:
    """Return the retry queues that lead to a queue."""
    return Ladder(f"{queue}.{name}", lambda channel, last: channel.queue_bind(queue, last, "#"))


def delays_of(exchange: str, queue: str) -> Ladder:
    """Return the retry queues that lead to a name: to its exchange, or to a queue if `exchange` is empty."""
    if not exchange:
        return queue_ladder(queue, "delay")

    async def bind(channel: aiormq.Channel, last: str) -> None:
        # An exchange of another type would use the routing key, which belongs to the retry queues. So it is refused.
        await channel.exchange_declare(exchange, exchange_type="fanout", durable=True, arguments=_alternate(exchange))
        await channel.exchange_bind(exchange, last, "#")

    return Ladder(f"{exchange}.delay", bind)


# Declaring


async def declare(supervisor: ConnectionSupervisor, plan: Plan, server: Version) -> None:
    """Declare everything in `plan`, or check that it exists. Raises a `BrokerError`: `TopologyMismatch` if something
    exists with other arguments, and `NotFound` if it is missing and must not be declared."""
    _require_priorities(plan, server)
    if plan.declare == "off":
        return
    if plan.declare == "passive":
        await _look(supervisor, plan, server)
        return
    require_arguments(server, str(plan.arguments["x-queue-type"]), plan.arguments, plan.where)
    with declared(plan):
        await _declare_all(supervisor, plan, server)


@contextmanager
def declared(plan: Plan) -> Iterator[None]:
    """Convert `NotFound` to `BrokerUnavailable` if `plan` declares the missing part. Then it was deleted just now, and
    the next attempt declares it again."""
    try:
        yield
    except NotFound as error:
        if not declares(plan, error):
            raise
        raise BrokerUnavailable(f"{error}: it was deleted after it was declared") from error


def declares(plan: Plan, missing: NotFound) -> bool:
    """Return whether `plan` declares the part that an error names."""
    return plan.declare == "declare" and any(f"{thing} in vhost" in str(missing) for thing in _things(plan))


def _things(plan: Plan) -> Iterator[str]:
    """Return the names of what the plan declares, in the server's words."""
    names = [name for name in (plan.dead_letter, plan.exchange) if name is not None]
    yield from (f"no queue '{name}'" for name in (plan.queue, *names))
    yield from (f"no exchange '{name}{end}'" for name in names for end in ("", _KEPT))
    for binding in plan.bindings:
        if (binding.exchange.declare or "declare") == "declare" and not binding.exchange.name.startswith("amq."):
            yield f"no exchange '{binding.exchange.name}'"


async def _declare_all(supervisor: ConnectionSupervisor, plan: Plan, server: Version) -> None:
    # Start with the part that most likely exists with other arguments, so that nothing else was created before the
    # error.
    source = plan.source
    on = supervisor.on_own_connection if _may_be_denied(plan) else supervisor.declarations
    doing = f"{plan.where}: declaring queue {plan.queue!r}"
    try:
        async with on(doing) as channel:
            await channel.queue_declare(
                plan.queue,
                durable=source.durable,
                exclusive=source.exclusive,
                auto_delete=source.auto_delete,
                arguments=dict(plan.arguments),
            )
    except TopologyMismatch as error:
        await _require_type(supervisor, plan.queue, str(plan.arguments[_TYPE]), doing, error)
        raise
    if plan.dead_letter is not None and not plan.dead_letter_on_demand:
        await declare_kept(supervisor, plan.dead_letter, plan.where)
        if plan.dead_letter == f"{plan.queue}.dead" and (source.exclusive or source.auto_delete):
            log.warning(_LEFT_BEHIND, plan.where, plan.dead_letter)
    if plan.exchange is not None:
        await _mark(supervisor, plan)
        await _declare_name(supervisor, plan.exchange, plan.where)
    for binding in plan.bindings:
        await declare_exchange(supervisor, binding.exchange, plan.declare, plan.where, server)
    if plan.exchange is not None or plan.bindings:
        await _bind(supervisor, plan)
    for ladder in _ladders_to(plan):
        # Delayed messages for an exchange with the queue's name use the same ladder.
        if ladder.name != f"{plan.queue}.delay" or not await has_exchange(supervisor, plan.queue):
            await ladder.bind_again(supervisor)


async def _mark(supervisor: ConnectionSupervisor, plan: Plan) -> None:
    try:
        async with supervisor.declarations(f"{plan.where}: marking queue {plan.queue!r} as a group's") as channel:
            await channel.exchange_declare(mark_of(plan.queue), exchange_type="fanout", durable=True, internal=True)
    except AccessRefused as error:
        log.warning("%s; without it, a publish to the name %r reaches this group", error, plan.queue)


async def is_group_queue(supervisor: ConnectionSupervisor, queue: str) -> bool:
    """Return whether a queue is marked as that of a group. Raises a `BrokerError`."""
    may_be = "." in queue and not queue.startswith("amq.") and _can_have_ladders(queue)
    return may_be and await has_exchange(supervisor, mark_of(queue))


async def has_exchange(supervisor: ConnectionSupervisor, name: str) -> bool:
    """Return whether an exchange exists, as far as the user may know. Raises a `BrokerError`."""
    with suppress(NotFound, AccessRefused):
        await _look_for_exchange(supervisor, name, f"{name!r}")
        return True
    return False


async def _require_type(
    supervisor: ConnectionSupervisor, queue: str, kind: str, doing: str, error: TopologyMismatch
) -> None:
    """Raise an error if the queue has another type. The server names the first different argument, which often exists
    only for our type. This check creates nothing, because only a stream may have a maximum age."""
    if error.kind != "queue" or error.argument == _TYPE or kind == "stream":
        return
    try:
        async with supervisor.declarations(doing) as channel:
            await channel.queue_declare(queue, durable=True, arguments={_TYPE: kind, "x-max-age": "1h"})
    except TopologyMismatch as other:
        if other.argument == _TYPE:
            raise
    except BrokerError:
        return


async def _bind(supervisor: ConnectionSupervisor, plan: Plan) -> None:
    async with supervisor.declarations(f"{plan.where}: binding queue {plan.queue!r}") as channel:
        await _bind_on(channel, plan)


async def _bind_on(channel: aiormq.Channel, plan: Plan) -> None:
    if plan.exchange is not None:
        await channel.queue_bind(plan.queue, plan.exchange)
    for binding in plan.bindings:
        await channel.queue_bind(plan.queue, binding.exchange.name, binding.key, arguments=dict(binding.arguments))


async def renew_routes(supervisor: ConnectionSupervisor, plan: Plan) -> None:
    """Bind the queue and its dead letters again. Raises a `BrokerError`: `NotFound` if a part is missing."""
    async with supervisor.declarations(f"{plan.where}: binding queue {plan.queue!r} again") as channel:
        await _bind_on(channel, plan)
        if plan.dead_letter is not None and not plan.dead_letter_on_demand:
            await channel.queue_bind(plan.dead_letter, f"{plan.dead_letter}{_KEPT}")


def exchanges_of(plan: Plan) -> list[str]:
    """Return the exchanges that the plan declares or looks for, without those of retry queues."""
    names = [plan.exchange, *(one.exchange.name for one in plan.bindings if one.exchange.declare != "off")]
    if plan.declare == "declare" and plan.dead_letter is not None and not plan.dead_letter_on_demand:
        names += [plan.dead_letter, f"{plan.dead_letter}{_KEPT}"]
    return [name for name in names if name is not None and not name.startswith("amq.")]


async def missing_exchanges(supervisor: ConnectionSupervisor, names: Iterable[str]) -> dict[str, NotFound]:
    """Return which of these exchanges are missing, as far as the user may know. Writes nothing. Raises a
    `BrokerError`."""
    left = list(dict.fromkeys(names))
    missing = {}
    while left:  # a refusal closes the channel
        name = None
        try:
            async with supervisor.declarations("checking the subscribers' exchanges") as channel:
                while left:
                    name = left.pop()
                    await channel.exchange_declare(name, passive=True)
        except (NotFound, AccessRefused) as error:
            if name is None:
                raise
            if isinstance(error, NotFound):
                missing[name] = error
    return missing


def _ladders_to(plan: Plan) -> Sequence[Ladder]:
    """Return the existing retry queues that lead to this queue by a binding. (Delayed messages go to the exchange of a
    plain name.)"""
    if not plan.source.lasting or not _can_have_ladders(plan.queue):
        return ()
    retried = [queue_ladder(plan.queue)] if plan.source.retry else []
    return retried if plan.exchange is not None else [*retried, delays_of("", plan.queue)]


def ladders_of(plan: Plan) -> Sequence[Ladder]:
    """Return all retry queues in which messages for this queue may wait."""
    return [*_ladders_to(plan), *([delays_of(plan.exchange, plan.queue)] if plan.exchange is not None else [])]


def _require_priorities(plan: Plan, server: Version) -> None:
    """Refuse priorities that this server does not support. There is no argument for them, so the server itself would
    not complain."""
    source = plan.source
    if source.type == "quorum" and source.priorities is not None:
        require(server, QUORUM_PRIORITIES, f"{plan.where}: a quorum queue with priorities")
    if source.consumer_priority and "x-single-active-consumer" in plan.arguments:
        if source.type != "quorum":
            raise BrokerRefused(
                f"{plan.where}: a classic queue with a single active consumer has no consumer_priority="
            )
        require(server, ACTIVE_BY_PRIORITY, f"{plan.where}: consumer_priority= with a single active consumer")


def _may_be_denied(plan: Plan) -> bool:
    """Return whether the plan has features that newer servers may not permit. An exclusive queue has to be declared on
    its own connection, though."""
    old = not plan.source.durable or "x-queue-master-locator" in plan.arguments
    return old and not plan.source.exclusive


async def _look(supervisor: ConnectionSupervisor, plan: Plan, server: Version) -> None:
    """Check that everything exists. AMQP does not tell arguments and bindings."""
    await _look_for_queue(supervisor, plan.queue, f"{plan.where}: looking for queue {plan.queue!r}")
    if plan.exchange is not None:
        await _look_for_exchange(supervisor, plan.exchange, plan.where)
    for binding in plan.bindings:
        await declare_exchange(supervisor, binding.exchange, plan.declare, plan.where, server)
    if plan.dead_letter is not None:
        await _look_for_dead_letters(supervisor, plan.dead_letter, plan.where)


async def is_missing(supervisor: ConnectionSupervisor, plan: Plan) -> bool:
    """Return whether a queue does not exist yet, so that declaring it creates a new one. Raises a `BrokerError`."""
    if plan.declare != "declare":
        return False
    try:
        await _look_for_queue(supervisor, plan.queue, f"{plan.where}: looking for queue {plan.queue!r}")
    except NotFound:
        return True
    return False


async def _look_for_queue(supervisor: ConnectionSupervisor, name: str, doing: str) -> None:
    async with supervisor.declarations(doing) as channel:
        await channel.queue_declare(name, passive=True)


async def _look_for_exchange(supervisor: ConnectionSupervisor, name: str, where: str) -> None:
    async with supervisor.declarations(f"{where}: looking for exchange {name!r}") as channel:
        await channel.exchange_declare(name, passive=True)


async def _look_for_dead_letters(supervisor: ConnectionSupervisor, name: str, where: str) -> None:
    """Check where dead letters would go: to the exchange of their name, or else to its queue."""
    try:
        await _look_for_exchange(supervisor, name, where)
    except NotFound:
        advice = "give an existing place for dead letters as dead_letter=, or None to delete them"
        doing = f"{where}: looking for {name!r}, which is no exchange, nor a queue ({advice})"
        await _look_for_queue(supervisor, name, doing)


async def is_kept(supervisor: ConnectionSupervisor, name: str) -> bool:
    """Return whether the dead letters of a name are stored by us. Otherwise a queue with that name belongs to another
    program. Raises a `BrokerError`."""
    try:
        await _look_for_exchange(supervisor, f"{name}{_KEPT}", f"{name!r}")
    except NotFound:
        return False
    return True


async def _declare_name(supervisor: ConnectionSupervisor, name: str, where: str) -> None:
    """Declare the exchange of a name. An existing fanout exchange of another program works as well, but stores no dead
    letters."""
    try:
        async with supervisor.declarations(f"{where}: declaring exchange {name!r}") as channel:
            await channel.exchange_declare(name, exchange_type="fanout", durable=True, arguments=_alternate(name))
    except TopologyMismatch as error:
        if error.argument != "alternate-exchange":
            raise


async def declare_kept(supervisor: ConnectionSupervisor, name: str, where: str) -> None:
    """Declare a name whose messages are stored while it has no group."""
    async with supervisor.declarations(f"{where}: declaring the dead letter {name!r}") as channel:
        await channel.exchange_declare(f"{name}{_KEPT}", exchange_type="fanout", durable=True)
        arguments: dict[str, FieldValue] = {_TYPE: "quorum", "x-delivery-limit": _LOOKS}
        await channel.queue_declare(name, durable=True, arguments=arguments)
        await channel.queue_bind(name, f"{name}{_KEPT}")
        await channel.exchange_declare(name, exchange_type="fanout", durable=True, arguments=_alternate(name))


def _alternate(name: str) -> dict[str, FieldValue]:
    return {"alternate-exchange": f"{name}{_KEPT}"}


async def declare_exchange(
    supervisor: ConnectionSupervisor, exchange: Exchange, default: Declare, where: str, server: Version
) -> None:
    """Declare an exchange, or check that it exists. Raises a `BrokerError`."""
    mode = exchange.declare or default
    if mode == "off" or exchange.name.startswith("amq."):
        return
    if exchange.type == "x-local-random":
        require(server, (4, 0), f"Exchange({exchange.name!r}, {exchange.type!r})")
    doing = f"{where}: declaring exchange {exchange.name!r}"
    # Before 4.0, an unknown exchange type closes the connection (503), so it is checked on a separate one.
    on = supervisor.declarations if exchange.type in _BUILT_IN else supervisor.on_own_connection
    try:
        async with on(doing) as channel:
            if mode == "passive":
                await channel.exchange_declare(exchange.name, passive=True)
                return
            await channel.exchange_declare(
                exchange.name,
                exchange_type=exchange.type,
                durable=exchange.durable,
                internal=exchange.internal,
                auto_delete=exchange.auto_delete,
                arguments=dict(exchange.arguments),
            )
    except ChannelGone as error:
        if error.closed.code != _COMMAND_INVALID:
            raise
        raise BrokerRefused(f"{doing}: {error.closed.text}; {_PLUGIN}") from error
    except PreconditionFailed as error:
        if _UNKNOWN_TYPE not in str(error):
            raise
        raise BrokerRefused(f"{error}; {_PLUGIN}") from error


async def delete(supervisor: ConnectionSupervisor, queue: str) -> int:
    """Delete a group's queue and its retry queues. Return how many messages they had."""
    async with supervisor.declarations(f"deleting queue {queue!r}") as channel:
        gone = await channel.queue_delete(queue)
        waited = await queue_ladder(queue).delete(channel)
        await channel.exchange_delete(mark_of(queue))
    return waited + (gone.message_count or 0 if gone is not None else 0)
