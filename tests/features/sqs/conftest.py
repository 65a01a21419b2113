"""Two servers on one database. The modules are in one xdist group, so each server starts once."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from .kit import Server


@pytest.fixture(scope="package")
def store(databases):
    made = databases.create()
    yield made
    databases.drop(made)


@pytest.fixture(scope="package")
def server(store, tmp_path_factory):
    with Server(tmp_path_factory.mktemp("sqs"), "--broker", store.dsn, "--cooldown", "3600") as running:
        yield running


@pytest.fixture(scope="package")
def other(store, tmp_path_factory):
    with Server(tmp_path_factory.mktemp("sqs"), "--broker", store.dsn, "--cooldown", "0") as running:
        yield running


@pytest.fixture
def threads():
    with ThreadPoolExecutor(12) as pool:
        yield pool
