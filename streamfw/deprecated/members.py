"""Decorators that keep the methods and arguments of earlier releases."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import wraps
from types import FunctionType
from typing import Any, TypeVar, cast

import msgspec

from . import warn

C = TypeVar("C", bound=type)
P = TypeVar("P")
F = TypeVar("F", bound=Callable[..., Any])


def for_each_subclass(base: C, adapt: Callable[[Any], None]) -> C:
    """Call `adapt` with `base`, and with each class that is derived from it later."""
    kind: Any = base
    earlier = vars(base).get("__init_subclass__")

    def init_subclass(cls: Any, /, **options: object) -> None:
        (earlier.__get__(None, cls) if earlier else super(kind, cls).__init_subclass__)(**options)
        adapt(cls)

    kind.__init_subclass__ = classmethod(init_subclass)
    adapt(base)
    return base


def renamed_method(old: str, new: str, **arguments: str) -> Callable[[C], C]:
    """Let a method be called and overridden under its old name. `arguments`: old and new names of its parameters."""

    def adapt(cls: type) -> None:
        own = vars(cls)
        if new in own and old not in own:

            def call(*args: object, **options: object) -> object:
                warn(f"{cls.__name__}.{old}", new)
                return own[new](*args, **{arguments.get(name, name): value for name, value in options.items()})

            setattr(cls, old, call)
        elif new not in own and isinstance(own.get(old), FunctionType):
            warn(f"{cls.__name__}.{old}", new)
            setattr(cls, new, own[old])

    return lambda cls: for_each_subclass(cls, adapt)


def renamed_argument(old: str, new: str) -> Callable[[F], F]:
    """Accept a keyword argument under its old name."""

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: object, **options: object) -> object:
            if old in options:
                warn(f"{function.__qualname__}({old}=)", f"{new}=")
                options[new] = options.pop(old)
            return function(*args, **options)

        return cast(F, call)

    return decorate


def released_broker(base: C) -> C:
    """Accept brokers that override ``connect`` instead of ``new_connection``, and ``place``."""

    def new_connection(self: object) -> None:
        raise TypeError(f"{type(self).__name__} has no new_connection: use connect()")

    def adapt(cls: Any) -> None:
        if cls.connect is not vars(base)["connect"] and getattr(cls.new_connection, "__isabstractmethod__", False):
            warn(f"overriding Broker.connect in {cls.__name__}", "new_connection")
            cls.new_connection = new_connection

    return for_each_subclass(renamed_method("place", "queue_of")(base), adapt)


def place_of(source: object, group: str, default: Hashable) -> Hashable:
    """Return the queue that a source object names with ``place``, or `default`."""
    if not callable(place := getattr(source, "place", None)):
        return default
    warn(f"{type(source).__name__}.place", "queue_of")
    return cast(Hashable, place(group))


def completed_pump(pump: P, complete: Callable[[], P]) -> P:
    """Accept a `PumpControl` of an earlier release. If it has only the first six methods, `complete` makes a pump that
    supplies the others."""
    if hasattr(pump, "solo"):
        if not hasattr(pump, "defer_if_busy") and (earlier := getattr(pump, "leaves_to_others", None)):
            cast(Any, pump).defer_if_busy = earlier
        for name in ("has_room_after", "keep_retry", "fetch_failure", "reserve_workers", "template_is_occupied"):
            if not hasattr(pump, name):
                setattr(pump, name, getattr(complete(), name))
        return pump
    whole = complete()
    for name in ("hold", "quiesce", "release", "take_back", "ended", "claims_valid_for"):
        if hasattr(pump, name):
            setattr(whole, name, getattr(pump, name))
    return whole


def released_pump(cls: C) -> C:
    """Let the pumps of ``App.pumps`` offer the members of `PumpControl`, which their ``control`` has now."""

    def forward(name: str) -> None:
        def get(self: Any) -> object:
            warn(f"Pump.{name}", "Subscription.pump")
            return getattr(self.control, name)

        setattr(cls, name, property(get))

    names = (
        "at_work cancel_ordered claims_valid_for crowded end_unhandled ended ending give_back_unbegun hand_over "
        "has_idle_worker held hold in_handler leaves_to_others not_yet_begun pause_left postpone quiesce release "
        "results solo take_back take_waiting vouch"
    )
    for name in names.split():
        forward(name)
    return cls


def released_health_of(report: Callable[..., object]) -> Callable[[F], F]:
    """Accept ``health_of(started, failure, pumps)``. `report` is the class of the result."""

    def of_pumps(started: bool, failure: BaseException | None, pumps: Sequence[Any]) -> object:
        places = [pump.plan.where for pump in pumps]
        subscribers = {
            where + (f" in group {pump.plan.subscription.group!r}" if places.count(where) > 1 else ""): pump.health()
            for where, pump in zip(places, pumps, strict=True)
        }
        ok = started and failure is None and all(one.ok for one in subscribers.values())
        return report(ok, subscribers, None if failure is None else f"{type(failure).__name__}: {failure}")

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: Any, **options: Any) -> object:
            if len(args) + len(options) == 1:
                return function(*args, **options)
            warn("health_of(started, failure, pumps)", "App.health()")
            return of_pumps(*args, **options)

        return cast(F, call)

    return decorate


class ReleasedTopic(msgspec.StructMeta):
    """Accepts ``retry_topic`` as the fifth positional argument of a Kafka topic, where ``truncated`` is now."""

    def __call__(cls, *args: object, **options: object) -> Any:
        if len(args) > 4 and args[4] not in ("beginning", "end"):
            warn("retry_topic as a positional argument", "retry_topic=")
            args = (*args[:4], options.pop("truncated", "beginning"), *args[4:])
        return super().__call__(*args, **options)
