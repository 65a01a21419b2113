"""A plugin that refuses a server to a test without that server's marker."""

from collections import defaultdict
from collections.abc import Iterator

import pytest

from tests.services import _homes


class Unmarked(pytest.fail.Exception):
    """A test uses a server, and lacks its marker."""


class Guard:
    """Checks each start of a server. It also checks later users of a shared fixture, which start nothing."""

    def __init__(self) -> None:
        self._item: pytest.Item | None = None
        self._starting: list[pytest.FixtureDef] = []  # the fixtures that are being set up
        self._servers_of: dict[pytest.FixtureDef, set[str]] = defaultdict(set)

    def admit(self, server: str) -> None:
        self._check(server)
        for fixture in self._starting:
            self._servers_of[fixture].add(server)

    def _check(self, server: str) -> None:
        if self._item is not None and not self._item.get_closest_marker(server):
            advice = f"Add @pytest.mark.{server}, so that a command with this server runs it; see tests/README.md"
            raise Unmarked(f"{self._item.nodeid} uses {server} without its marker. {advice}", pytrace=False)

    def _check_fixtures(self, request: pytest.FixtureRequest) -> None:
        for fixture, servers in self._servers_of.items():
            if fixture.argname in request.fixturenames:
                for server in servers:
                    self._check(server)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        self._item = item

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef, request: pytest.FixtureRequest):
        self._starting.append(fixturedef)
        try:
            return (yield)
        except Unmarked:
            fixturedef.finish(request)  # otherwise pytest would repeat the error for tests that have the marker
            raise
        finally:
            self._starting.pop()

    def pytest_fixture_post_finalizer(self, fixturedef: pytest.FixtureDef) -> None:
        self._servers_of.pop(fixturedef, None)

    @pytest.fixture(autouse=True)
    def _only_marked_servers(self, request: pytest.FixtureRequest) -> Iterator[None]:
        self._check_fixtures(request)
        yield
        self._check_fixtures(request)  # now with those of `getfixturevalue`


def pytest_configure(config: pytest.Config) -> None:
    guard = Guard()
    config.pluginmanager.register(guard)
    _homes.guards.append(guard.admit)
    config.add_cleanup(_homes.guards.pop)
