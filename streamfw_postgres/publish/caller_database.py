"""Makes sure that ``using=`` writes into the database of its broker.

Equal addresses need no statement. Different ones may still lead to one database, by a pooler or another host name. Then
both sides are asked who they are, once per process and host.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from streamfw.brokerkit.store.callers import may_trust, wrong_database
from streamfw.errors import BrokerError
from streamfw.util.addresses import same_broker
from streamfw.util.cancellation import to_its_end
from streamfw.util.waiting import with_loop
from streamfw_postgres.addresses import address_of_dsn, database_address
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .drivers import Candidate

if TYPE_CHECKING:
    from streamfw_postgres.settings import Settings


_IDENTITY: Final = "select current_database() || ' ' || extract(epoch from pg_postmaster_start_time())"
_accepted: set[tuple[str, bool, object]] = set()  # a broker's URL, `strict`, and a caller's place or identity


async def in_database(candidates: Sequence[Candidate], settings: Settings, strict: bool) -> Candidate:
    """Return the connection to the broker's database, or raise `ValueError`. `strict` is True if the app has other
    brokers that a candidate could belong to. `may_trust` decides what happens if the broker is unreachable."""
    for candidate in candidates:
        if (settings.dsn, strict, candidate.place) in _accepted:
            return candidate
    address = address_of_dsn(settings.dsn)
    for candidate in candidates:
        place = candidate.place
        if place is not None and same_broker(address, database_address([place[:2]], place[2])):
            _accepted.add((settings.dsn, strict, place))
            return candidate
    names = []
    for candidate in candidates:
        place = candidate.place if candidate.find_place is None else await candidate.find_place()
        if (settings.dsn, strict, place) in _accepted:
            return candidate
        identity = await candidate.fetch(_IDENTITY, ())
        key = (settings.dsn, strict, place or identity)
        if key in _accepted or await with_loop(_has(settings, identity, not may_trust(len(candidates), strict))):
            _accepted.add(key)
            return candidate
        names.append(repr(identity.rpartition(" ")[0]) if place is None else database_address([place[:2]], place[2]))
    raise wrong_database(address, names)


async def _has(settings: Settings, identity: str, strict: bool) -> bool:
    database = settings.database()
    role = DedicatedConnection("comparing databases", database.connect, settings.command_timeout)
    try:
        await database.start()
        return bool(await role.value(_IDENTITY) == identity)
    except BrokerError as error:
        if not strict:
            return True
        raise ValueError(
            f"using=: this connection has another address than {address_of_dsn(settings.dsn)}, which cannot be asked "
            f"whether it is the same database ({error}): give both one address, or use App(outbox=)"
        ) from error
    finally:
        await to_its_end(role.close())
        await to_its_end(database.stop())
