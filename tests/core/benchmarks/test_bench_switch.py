"""The calls that a switch adds to each message."""

from functools import partial

import pytest

from benchmarks.counts import count_calls
from benchmarks.switch import consume, plain, switch
from streamfw import Header


@pytest.mark.slow
def test_a_case_adds_a_few_calls_however_many_cases_there_are():
    without = count_calls(partial(consume, plain))
    for other_cases in (0, 30):
        calls = count_calls(partial(consume, partial(switch, Header("tenant"), other_cases)))
        assert round(calls.python - without.python) == 4
        assert round(calls.c - without.c) == 2
