"""Fixtures and decorators that run a test on earlier releases."""

from functools import cache

import pytest

from .history import NEWEST, SUPPORTED, Release, releases_since

pytest.register_assert_rewrite("tests.releases.checks")


def repetition(*values):
    return pytest.param(*values, marks=pytest.mark.repetition)


def cases_since(first, *values, special=None):
    """Return a case with `values` for this release and each later one.

    They are repetitions, except for the newest and a `special` release, whose data differs from that of the newest.
    """
    cases = []
    for name in releases_since(first):
        if name in (special, NEWEST):
            cases.append(pytest.param(name, *values))
        else:
            cases.append(repetition(name, *values))
    return cases


@pytest.fixture(scope="session", params=cases_since(SUPPORTED[0]))
def release(request, unpack):
    """Each supported release, unless the test names others with `only` or `since`."""
    return unpack(request.param)


@pytest.fixture(scope="session")
def unpack(tmp_path_factory):
    return cache(lambda name: Release(name, tmp_path_factory.mktemp(name)))


def only(*names):
    """Run a test on these releases."""
    return pytest.mark.parametrize("release", names, indirect=True)


def since(first, *, special=None):
    """Run a test on this release and all later ones."""
    return only(*cases_since(first, special=special))
