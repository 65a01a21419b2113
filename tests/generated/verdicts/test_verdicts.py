"""Messages end as docs/handlers/outcomes.md says. `TEST_SEEDS=50` runs 50 times as many generated programs."""

import math
import os
import secrets

import pytest

from tests.features.transactions.sites import Site

from .programs import generate
from .running import Place, check
from .samples import SAMPLES

ROUNDS = int(os.environ.get("TEST_SEEDS", "1"))
LOCAL = ["memory", "sqlite", "testapp"]
SERVERS = ["postgres", "mysql", "kafka", "rabbit", "redis", "nats"]

_SEEDS_PER_CASE = 6
_CASES = (LOCAL * 5 + SERVERS) * ROUNDS  # each has seeds of its own
_FIXTURES = {"redis": "own_redis", "nats": "own_nats"}

pytestmark = pytest.mark.cases("slow", where="postgres")


@pytest.fixture(autouse=True)
def no_savepoint_is_slow(monkeypatch):
    """A slow savepoint that is undone rolls back a shared transaction. Here only a busy machine would cause one."""
    monkeypatch.setattr("streamfw.contracts.store.watch.LOCK_WAIT", math.inf)


@pytest.fixture
def place(where, request, tmp_path, migrated):
    if where == "postgres":
        return Place(Site("postgresql", request.getfixturevalue("database")))
    if where == "mysql":
        return Place(Site("mysql", request.getfixturevalue("mysql")))

    file = Site("sqlite", tmp_path / "shop.db")
    if where in ("sqlite", "testapp"):
        return Place(file, test_app=where == "testapp")
    if where == "memory":
        return Place(file, f"memory://{secrets.token_hex(5)}")
    server = request.getfixturevalue(_FIXTURES.get(where, where))
    options = "?create_topics=true&partitions=1" if where == "kafka" else ""
    return Place(file, server.url + options)


@pytest.mark.slow
@pytest.mark.parametrize(("where", "first"), [(where, index * _SEEDS_PER_CASE) for index, where in enumerate(_CASES)])
async def test_generated_programs(place, first):
    for seed in range(first, first + _SEEDS_PER_CASE):
        await check(generate(seed), place)


@pytest.mark.cases("slow", where=["sqlite", "testapp"])
@pytest.mark.parametrize("where", LOCAL)
@pytest.mark.parametrize("sample", SAMPLES)
async def test_samples(place, sample):
    for program in SAMPLES[sample]:
        await check(program, place)


@pytest.mark.parametrize("where", SERVERS)
async def test_retries_and_dead_letters_have_the_original_message(place):
    for program in SAMPLES["middleware unpacks the body"]:
        await check(program, place)


@pytest.mark.parametrize("where", SERVERS)
async def test_a_switch_is_one_subscriber(place):
    for program in SAMPLES["a retry holds up the other cases of its key"]:
        await check(program, place)
