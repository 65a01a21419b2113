"""`PostgresConnection` offers the contracts of its members without deriving from them."""

import inspect

import pytest

from streamfw.contracts.administration import Administration
from streamfw.contracts.optional import Contract
from streamfw_postgres import PostgresBroker
from streamfw_postgres.admin.administration import PostgresAdministration
from streamfw_postgres.connection import _FEATURES, PostgresConnection
from streamfw_postgres.feature import forwarding_to


def parameters(function):
    return [(one.name, one.kind, one.default) for one in inspect.signature(function).parameters.values()]


def test_each_contract_of_a_feature_is_offered_with_its_parameters():
    """The type checkers do not compare these signatures, because the contracts are no bases."""
    broker = PostgresBroker("postgres://127.0.0.1:1/unused")
    connection = broker.new_connection()
    contracts = [base for feature in _FEATURES for base in feature.__bases__ if issubclass(base, Contract)]
    assert Administration in contracts
    for contract in contracts:
        assert broker.offers(contract)
        assert isinstance(connection, contract)
        assert contract.of(connection) is connection  # so the methods of a subclass are called
        for name, method in vars(contract).items():
            if inspect.isfunction(method):
                assert parameters(getattr(PostgresConnection, name)) == parameters(method), name


def test_a_contract_is_not_offered_in_part():
    with pytest.raises(TypeError, match=r"Partial must forward Administration\.peek_delivers"):
        forwarding_to([PostgresAdministration])(type("Partial", (), {}))
