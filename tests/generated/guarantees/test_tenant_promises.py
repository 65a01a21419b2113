"""The subscriptions of a template keep the promises of a plain subscriber, each alone and all together."""

import pytest

from streamfw.testing.conformance import PromiseConformance

from .cell import cases_of, cells
from .forms import SHORT
from .refusing import refusing
from .tenants import TenantCell

_FORMS = ["sqlite_lease", "postgres_lease", "mysql_lease", "kafka_plain", "rabbit_quorum", "redis", "nats"]
_UNORDERED = [f"{form}-none" for form in _FORMS]
_ORDERED = [f"{form}-key" for form in _FORMS]
_MAIN = ["sqlite_lease-none", "postgres_lease-key", "kafka_plain-key", "rabbit_quorum-none"]
_BY_PARTITION = "test_a_waiting_message_holds_back_its_partition"

# These spread their keys over the tenants. The others look at the state, the letters or the sequence of one queue.
_SPREAD = {
    "test_a_crash_loses_no_waiting_retry_and_nothing_that_was_fetched_ahead",
    "test_a_killer_takes_no_other_with_it",
    "test_a_live_process_keeps_its_messages",
    "test_a_process_goes_on_after_its_connections_break",
    "test_a_running_process_takes_over_from_a_dead_one",
    "test_at_least_once",
    "test_each_group_gets_its_messages_and_only_those",
    "test_free_processes_share_a_backlog",
    "test_many_killers",
    "test_order_holds_and_nothing_repeats_while_processes_come_and_go",
}
assert set(dir(PromiseConformance)) >= _SPREAD


@pytest.mark.long
@pytest.mark.timeout(1800)
class TestPromises(PromiseConformance):
    runs_promises = True
    patience = 60.0

    def pytest_generate_tests(self, metafunc):
        needs_order = metafunc.function.__name__ == _BY_PARTITION
        metafunc.parametrize("cell_name", cases_of(["kafka_plain-key"] if needs_order else _MAIN, []))

    @pytest.fixture
    async def cell(self, cell_name, site, fork, request):
        self._request = request
        cell = TenantCell(cell_name, site, fork, spreads=request.function.__name__ in _SPREAD)
        async with cell.running():
            request.function.check.skip_unless_it_applies(cell)
            yield cell

    def refusing(self, broker, name):
        get = self._request.getfixturevalue
        return refusing(get("cell_name"), get)


@pytest.fixture
async def many(cell_name, site, fork):
    cell = TenantCell(cell_name, site, fork, tenants=10)
    async with cell.running():
        yield cell


@pytest.mark.slow
@cells("postgres_lease-none rabbit_quorum-none", among=[name for name in _UNORDERED if "kafka" not in name])
async def test_a_free_process_gets_all_that_a_busy_one_cannot_begin(many):
    await many.start(workers=4)
    await many.publish(*many.items(4, "long{}", act="hold"))
    await many.until("all workers are busy", lambda: len(many.ledger.of("begin")) == 4)
    waiting = await many.publish(*many.items(36))
    await many.stay_quiet()
    await many.start(workers=4)
    await many.until_handled(waiting)
    assert {attempt for item in waiting for attempt in many.attempts(item)} == {1}


@pytest.mark.long
@pytest.mark.timeout(600)
@cells("postgres_lease-none kafka_plain-none rabbit_quorum-none", among=[*_UNORDERED, *_ORDERED])
async def test_crashes_do_not_use_up_the_attempts_of_messages_that_never_began(many):
    options = {"workers": 4, "attempts": 9, "lease": 3 * SHORT, "static": True}
    await many.register(**options)
    items = await many.publish(*many.items(40, act="hold"))
    for _ in range(3):
        victim = await many.start(**options)
        await many.until("a handler is at work", lambda victim=victim: many.noted("begin", victim))
        await many.stay_quiet()
        await many.kill(victim)
    unbegun = [item for item in items if not many.begins(item)]
    many.open_gate()
    await many.start(**options)
    await many.until_handled(items)
    # A source that takes no ordered messages back still has them at the first crash.
    keeps_all = many.ordered and not many.capabilities.release_keys
    blamed = {item.key: many.attempts(item) for item in unbegun if many.attempts(item)[0] > 1 + keeps_all}
    assert len(blamed) <= options["workers"], blamed  # as on a plain subscriber, some may just have been fetched
