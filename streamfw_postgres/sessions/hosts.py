"""Tries the hosts of a URL in turn, each with the whole time limit, as libpq does.

asyncpg has one limit for all hosts, so it never gets past a host that does not answer.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, TypeAlias, TypeVar

import asyncpg

from streamfw.brokerkit.hosts import Host, best_first, trying
from streamfw.errors import BrokerError, BrokerUnavailable
from streamfw_postgres.errors import DRIVER_ERRORS, said, translated
from streamfw_postgres.private import ASYNCPG

T = TypeVar("T")
Place: TypeAlias = Mapping[str, object]
"""The arguments of `asyncpg.connect` that choose one host."""
_Address: TypeAlias = str | tuple[str, int]
_private: Final[Any] = asyncpg
_DEFAULTS: Final = {name: one.default for name, one in inspect.signature(asyncpg.connect).parameters.items()}
_OF_ONE_HOST: Final = (OSError, asyncpg.CannotConnectNowError, asyncpg.ConnectionDoesNotExistError)


def parsed(**arguments: object) -> tuple[list[_Address], Any, Any]:
    """Return the addresses, parameters and configuration that `asyncpg.connect` would use."""
    ASYNCPG.require()
    parse = _private.connect_utils._parse_connect_arguments
    given = _DEFAULTS | arguments
    addresses, parameters, config = parse(**{name: given[name] for name in inspect.signature(parse).parameters})
    return addresses, parameters, config


class Hosts:
    """The hosts of `dsn`, or of its service or the environment. `timeout`: seconds for each of them."""

    def __init__(self, dsn: str, timeout: float) -> None:
        self._dsn = dsn
        self._timeout = timeout
        self._primary: Host | None = None

    async def first(self, doing: str, attempt: Callable[[Place], Awaitable[T]], fixed: Place) -> T:
        """Return the first result of `attempt`. `fixed` overrides the URL. Raises `BrokerUnavailable` with the fault of
        each host, or an error of `attempt` that is no outage."""
        listed, parameters, _ = parsed(dsn=self._dsn, ssl=False, direct_tls=False, **fixed)
        addresses = list(map(_host, listed))
        wanted = parameters.target_session_attrs.value
        if wanted in ("primary", "read-write"):
            addresses = best_first(sorted(addresses, key=lambda address: address != self._primary))
        tries = [(address, "standby" if wanted == "prefer-standby" else wanted) for address in addresses]
        faults: dict[Host, str] = {}
        failure: Exception | None = None
        while tries:
            address, role = tries.pop(0)
            host, port = address
            # A line of the password file serves all hosts, if it names any of them.
            place = {"host": host, "port": port, "target_session_attrs": role, "password": parameters.password}
            try:
                with trying(address):
                    async with asyncio.timeout(self._timeout):
                        result = await attempt(place)
            except asyncpg.TargetServerAttributeNotMatched:
                faults[address] = f"does not match target_session_attrs={role}"
                if wanted == "prefer-standby":
                    tries.append((address, "any"))
            except (BrokerError, *DRIVER_ERRORS) as error:
                if not _concerns_one_host(error):
                    raise
                failure = error
                is_silent = isinstance(error, TimeoutError)
                faults[address] = f"no answer for {self._timeout:g} s" if is_silent else said(error)
            else:
                self._primary = address
                return result
        if failure is not None and (isinstance(failure, BrokerError) or not translated(failure, doing).transient):
            raise failure
        text = "; ".join(f"{_name(address)}: {fault}" for address, fault in faults.items())
        raise BrokerUnavailable(f"Postgres: {doing}: {text}") from failure


def _concerns_one_host(error: Exception) -> bool:
    """`Login` explains some errors of TLS, and keeps them as the cause."""
    return isinstance(error.__cause__ if isinstance(error, BrokerError) else error, _OF_ONE_HOST)


def _host(address: _Address) -> Host:
    if not isinstance(address, str):
        return address
    folder, _, port = address.rpartition("/.s.PGSQL.")
    return folder, int(port)


def _name(address: Host) -> str:
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
