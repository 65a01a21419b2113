"""The tests of `TestApp`, once more on a `SyncTestApp`."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Self

import pytest

from streamfw.testing import SyncTestApp

from . import test_testapp, test_testapp_clock, test_testapp_live

pytestmark = pytest.mark.postgres

MODULES = (test_testapp, test_testapp_clock, test_testapp_live)
ONLY_ASYNC = {
    # They wait for a handler without `settle`.
    "test_a_request_is_answered",
    "test_expected_errors_pass_and_others_do_not",
    "test_leaving_raises_what_the_test_has_not_seen",
    "test_a_failing_test_is_told_what_handlers_raised",
    "test_a_handler_that_hangs_is_cancelled_at_the_end",
    "test_a_sleeping_handler_is_told_from_a_stuck_one",
    "test_settle_names_a_message_that_waits_for_a_rate",
    "test_live_settling_waits_for_what_was_published_and_says_what_has_not_come",
    # They are about the test's own event loop.
    "test_outside_of_asyncio_it_says_so",
    "test_two_apps_share_the_clock_of_their_loop",
    "test_one_advance_at_a_time",
    "test_the_loop_has_its_own_clock_back",
    "test_another_loop_has_a_clock_that_cannot_be_moved",
}


class Awaited:
    """A `SyncTestApp` in a thread of its own, with the methods of a `TestApp`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._tb, self._thread = SyncTestApp(*arguments, **options), ThreadPoolExecutor(1)

    def _call(self, method: Callable[..., object], *arguments: object, **options: object) -> Awaitable[object]:
        return asyncio.wrap_future(self._thread.submit(method, *arguments, **options))

    async def __aenter__(self) -> Self:
        await self._call(self._tb.__enter__)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._call(self._tb.__exit__, *error)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._tb, name)
        return partial(self._call, found) if name in ("publish", "settle", "advance") else found


@pytest.fixture(autouse=True)
def _blocking(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in MODULES:
        monkeypatch.setattr(module, "TestApp", Awaited)


for _module in MODULES:
    globals().update({n: one for n, one in vars(_module).items() if n.startswith("test_") and n not in ONLY_ASYNC})
