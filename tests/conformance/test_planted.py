"""The kit fails each planted bug of a broker that declares no exceptions, and for the right reason."""

import re
import socket
import sqlite3
import threading
import weakref
from contextlib import asynccontextmanager, closing
from functools import partial

import pytest

from streamfw.broker import Exemption
from streamfw.testing.conformance import PromiseConformance
from streamfw.testing.conformance._processes import launcher
from streamfw.testing.conformance._promise_kit import report_missing_hook
from streamfw_redis import RedisBroker

from .table_broker import BUGS, TableBroker, TableConnection

LANE = pytest.mark.xdist_group("planted")  # one worker, and so one fork server


class Suite(PromiseConformance):
    patience = 60.0

    @asynccontextmanager
    async def refusing(self, broker, name):
        with closing(sqlite3.connect(broker.path, timeout=120, isolation_level=None)) as file:
            file.execute("create trigger full before insert on messages begin select raise(abort, 'it is full'); end")
            yield
            file.execute("drop trigger full")


@pytest.mark.repetition
@pytest.mark.timeout(900)
class TestTheHealthyBroker(Suite):
    runs_promises = True

    @pytest.fixture
    def broker(self, tmp_path):
        return TableBroker(f"table://{tmp_path}/queues.db")


AGAIN = "the messages? of the killed process (is|are) delivered again"
AHEAD = "test_a_crash_loses_no_waiting_retry_and_nothing_that_was_fetched_ahead"
LIVE = "test_a_live_process_keeps_its_messages"
TAKEN_OVER = "test_a_process_keeps_a_message_that_it_has_taken_over"
TWO_CRASHES = "test_the_first_crash_counts_and_so_does_the_next"
DYING = "test_what_a_dying_publisher_was_told_is_true"
REFUSAL = "test_a_refusal_of_the_server_reaches_the_publisher"
KILLER = "test_a_killer_takes_no_other_with_it"
# The bug, whether the test has an order, the test with its arguments, and the reason of its failure.
FOUND_BY = [
    ("no redelivery", False, "test_at_least_once", {}, AGAIN),
    ("no heartbeat", False, LIVE, {}, "came again while their process lived. Is there a heartbeat"),
    ("no heartbeat", True, LIVE, {}, "came again while their process lived. Is there a heartbeat"),
    ("ignores the answer", False, DYING, {"in_outage": True}, "arrive that were accepted in an outage"),
    ("lock never expires", True, "test_at_least_once", {}, AGAIN),
    ("crashes are not counted", False, "test_a_crash_counts_as_an_attempt", {}, r"the attempts were \[1, 2, 2\]"),
    ("acknowledges at the fetch", False, "test_at_least_once", {}, AGAIN),
    ("redelivers only at a start", False, "test_a_running_process_takes_over_from_a_dead_one", {}, AGAIN),
    ("a crash loses what was fetched ahead", False, AHEAD, {}, AGAIN),
    ("a crash loses a retry", True, AHEAD, {}, AGAIN),
    ("a crash loses the order", True, AHEAD, {}, "has overtaken"),
    ("heartbeat only for running messages", False, LIVE, {}, "has lost messages that it had fetched"),
    ("no heartbeat for a retry", True, LIVE, {}, "waiting.* came again"),
    ("no heartbeat in a drain", False, LIVE, {}, "came again while their process drained"),
    ("no heartbeat for the lock", True, LIVE, {}, "has overtaken"),
    ("no heartbeat after a takeover", False, TAKEN_OVER, {}, "came again after it was taken over"),
    ("the first crash is not counted", False, TWO_CRASHES, {}, r"the attempts were \[1, 1, 1\]"),
    ("only one crash is counted", False, TWO_CRASHES, {}, r"the attempts were \[1, 2, 2\]"),
    ("answers before it writes", False, DYING, {"in_outage": False}, "just before their publisher died"),
    ("ignores a refusal in a batch", False, REFUSAL, {}, "accepted while the server refused"),
    (
        "ignores the server's size limit",
        False,
        "test_what_only_the_server_finds_too_large_is_refused_or_stored",
        {},
        "although some are very large",
    ),
    ("a stop forgets the pause", True, "test_a_pause_outlasts_its_process", {"how": "restart"}, "before the end"),
    ("a stop forgets the count", True, "test_the_count_outlasts_its_process", {"how": "restart"}, "'count lasts' is"),
    ("a stop forgets the error", False, "test_a_waiting_retry_keeps_its_last_error", {}, "as 'last error' promises"),
    ("a release counts", False, "test_a_handler_that_the_shutdown_cancels_has_not_failed", {}, "uses no attempt"),
    ("loses the letter of a killer", False, KILLER, {}, "handled or dead letters"),
    ("blames the neighbours of a killer", False, KILLER, {}, "harmless messages are dead letters"),
    ("limits the deliveries", True, "test_a_retry_waits_through_many_restarts", {}, "'many restarts' is broken"),
    ("stores only some pauses", True, "test_many_retries_outlast_their_process", {}, "'many retries' is broken"),
    (
        "keeps what it has fetched",
        False,
        "test_a_free_process_gets_what_waits_behind_a_long_job",
        {"options": {}, "record_property": print},
        "as 'free process' promises",
    ),
]
QUICK = {"no redelivery", "ignores the answer", "lock never expires", "crashes are not counted"}


@pytest.fixture(scope="session")
def launch():
    with launcher(TableBroker.__module__) as start:
        yield start


async def run(suite, broker, test, launch, tmp_path, ordered=False, **arguments):
    async with suite._running_cell(broker, getattr(suite, test).check, ordered, tmp_path, launch) as cell:
        if hopeless := arguments.pop("hopeless", None):
            cell.until = partial(hurried, cell.until, cell, hopeless)
        await getattr(suite, test)(cell, **arguments)


async def hurried(until, cell, hopeless, what, *arguments, **options):
    """Only the wait that cannot end is short, so a slow machine does not change the reason of the failure."""
    if re.search(hopeless, what):
        cell._patience, cell._takeover = (0.3 if cell.broker.bug in QUICK else 4), 0
    await until(what, *arguments, **options)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "ordered", "test", "arguments", "reason"),
    [pytest.param(*case, id=case[0], marks=LANE if case[0] in QUICK else pytest.mark.repetition) for case in FOUND_BY],
)
async def test_a_bug_is_found(bug, ordered, test, arguments, reason, launch, tmp_path):
    broker = TableBroker(f"table://{tmp_path}/queues.db", lease=0.2 if bug in QUICK else 1, bug=bug)
    with pytest.raises((AssertionError, pytest.fail.Exception), match=reason):
        await run(Suite(), broker, test, launch, tmp_path, ordered, hopeless=reason, **arguments)


def test_each_bug_has_a_case():
    assert {case[0] for case in FOUND_BY} == set(BUGS)


@LANE
@pytest.mark.parametrize("forks", [True, pytest.param(False, marks=pytest.mark.repetition)])
async def test_the_healthy_broker_survives_a_kill(forks, launch, tmp_path):
    broker = TableBroker(f"table://{tmp_path}/queues.db", lease=0.2)
    with launcher(forks=False) as spawn:
        await run(Suite(), broker, "test_a_crash_counts_as_an_attempt", launch if forks else spawn, tmp_path)


async def test_a_broker_without_a_declaration_is_told_how_to_make_one(tmp_path, monkeypatch):
    monkeypatch.delattr(TableBroker, "exemptions_of")
    with pytest.raises(pytest.skip.Exception, match=r"makes no promises.*exemptions_of"):
        await run(Suite(), TableBroker(f"table://{tmp_path}/queues.db"), "test_at_least_once", None, tmp_path)


async def test_an_excepted_promise_is_skipped_with_its_reason(tmp_path, monkeypatch):
    monkeypatch.setattr(TableBroker, "exemptions_of", lambda *_: [Exemption(("delivery",), "it forgets")])
    with pytest.raises(pytest.skip.Exception, match="exception to 'delivery': it forgets"):
        await run(Suite(), TableBroker(f"table://{tmp_path}/queues.db"), "test_at_least_once", None, tmp_path)


class Repeating(TableBroker):
    def exemptions_of(self, subscription):
        return [Exemption(("no repeats",), "it stores one position")]


@pytest.mark.slow
async def test_an_exception_to_repeats_leaves_the_heartbeat_tested(launch, tmp_path):
    broker = Repeating(f"table://{tmp_path}/queues.db", bug="no heartbeat")
    with pytest.raises((AssertionError, pytest.skip.Exception), match="Is there a heartbeat"):
        await run(Suite(), broker, LIVE, launch, tmp_path)


async def test_an_exception_to_repeats_leaves_the_order_tested(launch, tmp_path):
    test = "test_order_holds_and_nothing_repeats_while_processes_come_and_go"
    try:
        await run(Suite(), Repeating(f"table://{tmp_path}/queues.db"), test, launch, tmp_path, ordered=True)
    except pytest.skip.Exception as skipped:
        pytest.fail(f"it was skipped: {skipped}")


def test_a_suite_for_a_built_in_broker_needs_no_hook():
    """Released suites run our brokers on other servers, and know no hook."""
    with pytest.raises((pytest.skip.Exception, NotImplementedError)) as ended:
        report_missing_hook(RedisBroker("redis://127.0.0.1:1"), "a hook is missing")
    assert ended.type is pytest.skip.Exception


@LANE
async def test_a_broker_that_cannot_be_pickled_needs_a_factory(launch, tmp_path):
    class WithFactory(Suite):
        def factory(self, broker):
            return partial(TableBroker, broker.url)

    broker = TableBroker(f"table://{tmp_path}/queues.db")
    broker.mutex = threading.Lock()
    test = "test_a_handler_that_the_shutdown_cancels_has_not_failed"
    with pytest.raises(NotImplementedError, match=r"TableBroker cannot be pickled.*Override Suite\.factory"):
        await run(Suite(), broker, test, launch, tmp_path)
    await run(WithFactory(), broker, test, launch, tmp_path)


class Remote(TableBroker):
    """Its connections have a socket."""

    def new_connection(self):
        connection = TableConnection(self)
        connection.socket = socket.create_connection(self.server)
        weakref.finalize(connection, connection.socket.close)
        return connection


async def test_only_a_broker_with_a_server_needs_the_hook_for_refusals(launch, tmp_path):
    with pytest.raises(pytest.skip.Exception, match="connects to no server"):
        await run(PromiseConformance(), TableBroker(f"table://{tmp_path}/queues.db"), REFUSAL, launch, tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as server:
        broker = Remote(f"table://{tmp_path}/queues.db")
        broker.server = server.getsockname()
        with pytest.raises(NotImplementedError, match=r"Give it a method refusing\(broker, name\)"):
            await run(PromiseConformance(), broker, REFUSAL, launch, tmp_path)
