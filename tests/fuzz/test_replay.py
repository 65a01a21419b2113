"""The seeds and the finds of the fuzzer, without the fuzzer."""

import tracemalloc
from importlib import import_module

import pytest

from streamfw_postgres.wal.values import parse_hstore

from .inputs import FINDS, TARGETS, bounded, seeds_of


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_seeds(name):
    seeds = seeds_of(name)
    assert len(seeds) > 10
    for seed in seeds[:: len(seeds) // 200 + 1]:
        import_module(f"tests.fuzz.{name}").parse(seed)


@pytest.mark.parametrize("find", sorted(path.name for path in FINDS.iterdir()))
def test_a_find_gives_a_value_or_one_of_our_errors(find):
    parse, data = import_module(f"tests.fuzz.{find.partition('-')[0]}").parse, (FINDS / find).read_bytes()
    tracemalloc.start()
    try:
        with bounded():
            parse(data)
        assert tracemalloc.get_traced_memory()[1] < 32 << 20
    finally:
        tracemalloc.stop()


def test_escaped_quotes_take_linear_time():
    with bounded():
        assert parse_hstore(b'"a"=>"b\\\\", "c"=>NULL, "' + b'\\"' * 200_000) == {"a": "b\\", "c": None}
