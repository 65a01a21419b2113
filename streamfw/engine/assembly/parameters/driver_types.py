"""Recognises the connections and pools of database drivers in annotations, and names what a handler takes instead.

Without a marker, such a parameter would be taken for the body. No driver is imported: the names of the classes decide.
"""

from __future__ import annotations

import re
from typing import Final

from streamfw.codec.type_hints import unmarked
from streamfw.config.brokers import schemes
from streamfw.util.functions import Place

from .unit_types import class_of

_SCHEMES: Final = {
    **dict.fromkeys(("asyncpg", "psycopg", "psycopg2", "psycopg_pool", "aiopg"), "postgres"),
    **dict.fromkeys(("sqlite3", "aiosqlite"), "sqlite"),
    **dict.fromkeys(("asyncmy", "aiomysql", "pymysql", "MySQLdb", "mysql"), "mysql"),
    "aiokafka": "kafka",
    **dict.fromkeys(("sqlalchemy", "databases"), ""),
}
"""The scheme of the broker that has a `Transaction` for a driver, by the driver's top module. Empty: any broker."""
_POOL: Final = re.compile(r"(Pool|Engine|sessionmaker|^Database)$")
_CONNECTION: Final = re.compile(r"(connection(proxy)?|cursor|transaction|session|producer)$", re.IGNORECASE)


def driver_mistake(name: str, hint: object, transactional: bool, place: Place) -> str | None:
    """Return the error for a parameter without a marker whose class is a driver's connection or pool, or None."""
    kind = class_of(unmarked(hint)[0])
    if kind is None:
        return None
    for base in kind.__mro__:
        scheme = _SCHEMES.get(base.__module__.partition(".")[0])
        is_pool = _POOL.search(base.__name__) is not None
        if scheme is not None and (is_pool or _CONNECTION.search(base.__name__)):
            advice = _advice(name, kind.__name__, scheme, is_pool, transactional, place)
            return f"parameter {name!r}: nothing fills a plain {kind.__name__}: {advice}"
    return None


def _advice(name: str, kind: str, scheme: str, is_pool: bool, transactional: bool, place: Place) -> str:
    if place == "process":
        return "a handler in a process opens its own connection, in its module"
    point = schemes().get(scheme)
    package = "your broker's package" if point is None else point.module
    if place == "thread":
        take = f"take a Session of SQLAlchemy, or write `async def` and take Transaction from {package}"
    else:
        take = f"write `{name}: Transaction`, with Transaction from {package}"
    own = f"yield it in the app's lifespan, and take Annotated[{kind}, State]"
    if not is_pool and transactional:
        return f"for the message's transaction, {take}"
    if not is_pool:
        return f"for the message's transaction, add transactional=True and {take}. For one of your own, {own}"
    if scheme == "postgres":
        own += f", or borrow the broker's with {'SyncPool' if place == 'thread' else 'Pool'} from {package}"
    return f"{own}. For the message's transaction, {take}" if transactional else own
