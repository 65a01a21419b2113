"""A class decorator by which `PostgresConnection` offers the contracts of its features without inheriting from them.

A *contract* is an abstract class of the core, such as `JobStore`, and callers detect it with `isinstance`. A *feature*
is a class that implements contracts. The connection has one instance of each feature, and forwards each method of those
contracts to that instance. Callers therefore keep talking to the connection, and a subclass of the connection can
override any of these methods.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from streamfw.contracts.optional import Contract


def forwards_contracts[ConnectionClass: type](
    contracts: Iterable[type[Contract]],
) -> Callable[[ConnectionClass], ConnectionClass]:
    """Return a decorator that makes a class offer these contracts.

    The class is registered with each contract and does not derive from it. `isinstance`, `Contract.of` and
    `Broker.offers` accept the class all the same. It inherits no defaults, so the decorator raises `TypeError` unless
    the class itself defines each public name of the contract.
    """

    def decorate(cls: ConnectionClass) -> ConnectionClass:
        for contract in contracts:
            missing = [name for name in vars(contract) if not name.startswith("_") and name not in vars(cls)]
            if missing:
                raise TypeError(f"{cls.__name__} must forward {contract.__name__}.{missing[0]} to its member")
            contract.register(cls)
        return cls

    return decorate
