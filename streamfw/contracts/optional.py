"""The base of the optional contracts of a back end.

A back end is the package of one broker. Every back end implements `Broker`, `Connection` and `Source`. Each further
feature, such as pausing a queue or storing schedules, is an abstract class that derives from `Contract`. A caller
writes ``Pausing.of(connection).pause(name)``.
"""

from __future__ import annotations

from abc import ABC
from typing import ClassVar, Self, cast

from streamfw.errors import Unsupported

__all__ = ["Contract"]


class Contract(ABC):  # noqa: B024 - each contract has its own methods
    """The base class of an optional feature. A connection or a broker offers a contract by deriving from it.

    `Broker.offers` tells before any I/O whether it does.
    """

    _lack: ClassVar[str] = ""  # what a back end without the contract cannot do, for errors that users see

    @classmethod
    def of(cls, back_end: object) -> Self:
        """Return a connection or a broker, typed as this contract.

        Raises `Unsupported` if it lacks the contract.
        """
        # An object that only has the methods counts too, such as a wrapper around a connection.
        if isinstance(back_end, cls) or all(hasattr(back_end, name) for name in cls.__abstractmethods__):
            return cast(Self, back_end)
        lack = cls._lack or f"does not implement {cls.__module__}.{cls.__name__}"
        raise Unsupported(f"{type(back_end).__name__} {lack}")
