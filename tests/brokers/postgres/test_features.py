"""`PostgresConnection` offers contracts through its parts."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import streamfw
from streamfw.contracts.administration import Administration
from streamfw_postgres import PostgresBroker
from streamfw_postgres.connection import PostgresConnection

CONTRACTS = list(PostgresConnection._part_names)


def test_each_contract_of_a_feature_is_offered_by_one_part():
    broker = PostgresBroker("postgres://127.0.0.1:1/unused")
    connection = broker.new_connection()
    assert Administration in CONTRACTS
    for contract in CONTRACTS:
        assert broker.offers(contract)
        assert isinstance(connection, contract)
        part = contract.of(connection)
        assert contract in type(part).__mro__  # so it has each method, and the type checkers compare the parameters
        assert contract.of(connection) is contract.if_offered(connection) is contract.of(part) is part


def is_check_of_a_part(node):
    is_check = isinstance(node, ast.Call) and ast.unparse(node.func) == "isinstance"
    return is_check and ast.unparse(node.args[1]) in {contract.__name__ for contract in CONTRACTS}


def test_the_core_calls_no_method_of_a_part_on_a_connection():
    """After `isinstance`, the type checkers would accept such a call, and it would work on every other broker."""
    calls = []
    for path in Path(streamfw.__file__).parent.rglob("*.py"):
        text = path.read_text()
        if not any(f", {contract.__name__})" in text for contract in CONTRACTS):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        checked = {(ast.unparse(node.args[0]), ast.unparse(node.args[1])) for node in nodes if is_check_of_a_part(node)}
        methods = {contract.__name__: vars(contract) for contract in CONTRACTS}
        forbidden = {f"{connection}.{method}" for connection, contract in checked for method in methods[contract]}
        calls += [
            f"{path.name}:{node.lineno}"
            for node in nodes
            if isinstance(node, ast.Attribute) and ast.unparse(node) in forbidden
        ]
    assert calls == []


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
    assert "streamfw_postgres.consume.reader" in loaded
    assert [name for name in UNUSED.split() if f"streamfw_postgres.{name}" in loaded] == []
