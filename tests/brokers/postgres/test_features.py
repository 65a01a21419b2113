"""`PostgresConnection` offers the contracts of its members without deriving from them."""

import inspect
import subprocess
import sys

import pytest

from streamfw.contracts.administration import Administration
from streamfw_postgres import PostgresBroker
from streamfw_postgres.connection import _FORWARDED_CONTRACTS, PostgresConnection
from streamfw_postgres.forwarding import forwards_contracts


def parameters(function):
    return [(one.name, one.kind, one.default) for one in inspect.signature(function).parameters.values()]


def test_each_contract_of_a_feature_is_offered_with_its_parameters():
    """The type checkers do not compare these signatures, because the contracts are no bases."""
    broker = PostgresBroker("postgres://127.0.0.1:1/unused")
    connection = broker.new_connection()
    assert Administration in _FORWARDED_CONTRACTS
    for contract in _FORWARDED_CONTRACTS:
        assert broker.offers(contract)
        assert isinstance(connection, contract)
        assert contract.of(connection) is connection  # so the methods of a subclass are called
        for name, method in vars(contract).items():
            if inspect.isfunction(method):
                assert parameters(getattr(PostgresConnection, name)) == parameters(method), name


def test_a_contract_is_not_offered_in_part():
    with pytest.raises(TypeError, match=r"Partial must forward Administration\.peek_delivers"):
        forwards_contracts([Administration])(type("Partial", (), {}))


PLAIN_APP = """
import asyncio, sys
from streamfw import App, subscriber

handled = asyncio.Event()

@subscriber("orders")
async def ship(order: int) -> None:
    handled.set()

async def main():
    app = App(ship, name="shop", brokers={"default": sys.argv[1]})
    async with app.running():
        await app.publish("orders", 1)
        await handled.wait()

asyncio.run(main())
print(*sys.modules)
"""
UNUSED = (
    "admin.slots advisory inbox outbox.relays outbox.tracked own.sources rates rowlock scheduling sqs "
    "wal.publications wal.readers wal.rows"
)


@pytest.mark.slow
def test_a_plain_app_loads_no_feature_that_it_does_not_use(database, migrated):
    command = [sys.executable, "-c", PLAIN_APP, database.dsn]
    loaded = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.split()
    assert "streamfw_postgres.lease.source" in loaded
    assert [name for name in UNUSED.split() if f"streamfw_postgres.{name}" in loaded] == []
