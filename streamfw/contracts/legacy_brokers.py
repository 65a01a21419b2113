"""Keeps third-party brokers working that were written for earlier releases.

In those releases, features such as the inbox's marks and schedules were methods of `Connection` and `Broker`, and a
broker offered them by flags of `Capabilities`. Each feature is an optional `Contract` now, which a broker offers by
deriving from it. Two things bridge the difference:

- `ReleasedFlags` keeps the old flags, and `offers_by_released_flags` lets them count in `Broker.offers`.
- `released_methods` and `released_hooks` put the old default methods back on the two base classes.

"Released" in a name means that an earlier release had it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

import msgspec

from streamfw.deprecated.members import C, for_each_subclass
from streamfw.errors import Unsupported

# The class name of a contract -> the old flag that offered it.
_FLAG_BY_CONTRACT: Final = {
    "Transactions": "store",
    "MarkStore": "store",
    "TrackedStore": "store",
    "ScheduleStore": "schedules",
    "UniqueMessages": "unique",
}


class ReleasedFlags(msgspec.Struct, frozen=True, kw_only=True):
    """Fields of `Capabilities` by which older brokers offer a contract."""

    store: bool = False
    schedules: bool = False
    unique: bool = False


def released_flags(cls: C) -> C:
    """Set all old flags of a broker class that had them in earlier releases.

    Programs may read the flags, and a subclass may clear one to withdraw its contract.
    """
    broker_class: Any = cls
    broker_class.capabilities = msgspec.structs.replace(
        broker_class.capabilities, store=True, schedules=True, unique=True
    )
    broker_class._had_flags = True  # from now on, a flag that is False withdraws its contract
    return cls


def offers_by_released_flags(broker: object, flags: ReleasedFlags, contract: str, implemented: bool) -> bool:
    """Return whether a broker offers the contract with the class name `contract`. `implemented`: it derives from that
    class.

    - A contract without an old flag is offered if it is implemented.
    - A flag that is set offers its contracts.
    - A flag that is not set withdraws them only in a class that `released_flags` has decorated, or in a subclass. Any
      other broker has simply never heard of the flag.
    """
    if contract not in _FLAG_BY_CONTRACT:
        return implemented
    return getattr(flags, _FLAG_BY_CONTRACT[contract]) or (implemented and not hasattr(broker, "_had_flags"))


def _unsupported(complaint: str) -> Callable[..., NoReturn]:
    """Return a method that raises `Unsupported`. `complaint` follows the name of the class in the error's text."""

    def method(self: object, *args: object, **options: object) -> NoReturn:
        raise Unsupported(f"{type(self).__name__} {complaint}")

    return method


def _unsupported_async(complaint: str) -> Callable[..., object]:
    """Like `_unsupported`, for a coroutine method."""

    async def method(self: object, *args: object, **options: object) -> NoReturn:
        _unsupported(complaint)(self)

    return method


class _ConnectionDefaults:
    """The former optional methods of `Connection`, with the default behaviour that they had."""

    transaction = _unsupported("has no transactions for other brokers")
    marks = _unsupported("stores no marks")
    tracked = _unsupported("stores no tracked messages")
    withdraw = _unsupported_async("cannot forget a group")
    dead_letters = _unsupported_async("cannot list dead letters")
    queues = _unsupported_async("cannot tell what waits")
    peek = _unsupported_async("cannot show waiting messages")
    cancel = _unsupported_async("cannot cancel messages")
    reschedule = _unsupported_async("cannot reschedule messages")
    fired = _unsupported_async("stores no schedules")
    fire = fired

    async def emit(self: Any, messages: Sequence[object], group: str) -> object:
        return await self.publish(messages)

    async def define_schedule(self, schedule: str, rule: str, now: float) -> None:
        return None

    async def has_unfinished(self: Any, name: str) -> bool:
        return any(
            status.waiting or status.delayed or status.in_work for status in await self.queues() if status.name == name
        )


class _BrokerDefaults:
    """The former optional methods of `Broker`, with the default behaviour that they had."""

    def ordered_source(self, name: str) -> object:
        return name

    def emitted_source(self, name: str) -> object:
        return self.ordered_source(name)

    def caller_transaction(self: Any, connection: object) -> NoReturn:
        raise Unsupported(f"using=: {self.describe()} cannot publish in a transaction of {type(connection).__name__}")


def _with_defaults(base: C, defaults: type) -> C:
    """Add the public methods of `defaults` to `base`, as a last resort.

    In a subclass, the same method of any other base class wins, whatever the order of the bases. Without that,
    ``class X(Connection, ScheduleStore)`` would find the default on `Connection` before the real method.
    """
    methods = {name: method for name, method in vars(defaults).items() if not name.startswith("_")}

    def adapt(cls: type) -> None:
        """Where `cls` would find a default or nothing, give it the first real method among its bases.

        `base` gets the defaults.
        """
        for name, default in methods.items():
            if getattr(cls, name, default) is default:
                overrides = [
                    vars(ancestor)[name] for ancestor in cls.__mro__ if vars(ancestor).get(name, default) is not default
                ]
                if overrides or cls is base:
                    setattr(cls, name, overrides[0] if overrides else default)

    return for_each_subclass(base, adapt)  # calls `adapt` now for `base`, and later for each new subclass


def released_methods(base: C) -> C:
    """Add the former optional methods to the class `Connection`."""
    return _with_defaults(base, _ConnectionDefaults)


def released_hooks(base: C) -> C:
    """Add the former optional methods to the class `Broker`."""
    return _with_defaults(base, _BrokerDefaults)
