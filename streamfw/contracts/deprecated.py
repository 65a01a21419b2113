"""The methods and flags of the broker contract that are optional contracts now."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

import msgspec

from streamfw.deprecated.members import C, for_each_subclass
from streamfw.errors import Unsupported

_FLAGS: Final = {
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
    """Set the flags of a broker that had them all. Programs may read them, and subclasses clear them."""
    kind: Any = cls
    kind.capabilities = msgspec.structs.replace(kind.capabilities, store=True, schedules=True, unique=True)
    kind._had_flags = True
    return cls


def by_released_flags(broker: object, flags: ReleasedFlags, contract: str, implemented: bool) -> bool:
    """Return `implemented`, unless the broker has set or cleared the flag of this contract."""
    if contract not in _FLAGS:
        return implemented
    return getattr(flags, _FLAGS[contract]) or (implemented and not hasattr(broker, "_had_flags"))


def _lacks(text: str) -> Callable[..., NoReturn]:
    def method(self: object, *args: object, **options: object) -> NoReturn:
        raise Unsupported(f"{type(self).__name__} {text}")

    return method


def _lacks_async(text: str) -> Callable[..., object]:
    async def method(self: object, *args: object, **options: object) -> NoReturn:
        _lacks(text)(self)

    return method


class _Connection:
    transaction = _lacks("has no transactions for other brokers")
    marks = _lacks("stores no marks")
    tracked = _lacks("stores no tracked messages")
    withdraw = _lacks_async("cannot forget a group")
    dead_letters = _lacks_async("cannot list dead letters")
    queues = _lacks_async("cannot tell what waits")
    peek = _lacks_async("cannot show waiting messages")
    cancel = _lacks_async("cannot cancel messages")
    reschedule = _lacks_async("cannot reschedule messages")
    fired = _lacks_async("stores no schedules")
    fire = fired

    async def emit(self: Any, messages: Sequence[object], group: str) -> object:
        return await self.publish(messages)

    async def define_schedule(self, schedule: str, rule: str, now: float) -> None:
        return None

    async def has_unfinished(self: Any, name: str) -> bool:
        return any(one.waiting or one.delayed or one.in_work for one in await self.queues() if one.name == name)


class _Broker:
    def ordered_source(self, name: str) -> object:
        return name

    def emitted_source(self, name: str) -> object:
        return self.ordered_source(name)

    def caller_transaction(self: Any, connection: object) -> NoReturn:
        raise Unsupported(f"using=: {self.describe()} cannot publish in a transaction of {type(connection).__name__}")


def _with_defaults(base: C, defaults: type) -> C:
    """Add methods that yield to those of any other base class, whatever the order of the bases."""
    methods = {name: one for name, one in vars(defaults).items() if not name.startswith("_")}

    def adapt(cls: type) -> None:
        for name, default in methods.items():
            if getattr(cls, name, default) is default:
                others = [vars(one)[name] for one in cls.__mro__ if vars(one).get(name, default) is not default]
                if others or cls is base:
                    setattr(cls, name, others[0] if others else default)

    return for_each_subclass(base, adapt)


def released_methods(base: C) -> C:
    """Keep the optional methods of `Connection`."""
    return _with_defaults(base, _Connection)


def released_hooks(base: C) -> C:
    """Keep the optional methods of `Broker`."""
    return _with_defaults(base, _Broker)
