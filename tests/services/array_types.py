"""Lets asyncpg ask a shared Postgres about its built-in arrays once per process, instead of once per connection.

That query takes a third of the server's CPU time in a short test. Connections through a pooler or a proxy still send
it, because it can go wrong there, and because tests count round trips there.
"""

from contextlib import contextmanager
from types import SimpleNamespace

import asyncpg
import pytest

_FIRST_OWN_OID = 10_000  # lower ones are the same in every database
_NAMED = SimpleNamespace(name="known")  # asyncpg prepares its statement again if an unnamed one came between


@contextmanager
def remembering_array_types(server):
    ask, known = asyncpg.Connection._introspect_types, {}
    addresses = (f"{server.sockets}/.s.PGSQL.{server.port}", ("127.0.0.1", server.port))

    async def introspect(connection, oids, timeout):
        if connection._addr not in addresses or max(oids) >= _FIRST_OWN_OID:
            return await ask(connection, oids, timeout)
        key = frozenset(oids)
        if key in known:
            return known[key], _NAMED
        known[key], statement = await ask(connection, oids, timeout)
        return known[key], statement

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncpg.Connection, "_introspect_types", introspect)
        yield
