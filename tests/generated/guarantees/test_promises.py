"""The promises of the conformance kit, on every broker."""

import pytest

from streamfw.testing.conformance import PromiseConformance

from .cell import PROMISING, broker_of, cases_of, rotated
from .conftest import running_cell
from .refusing import refusing

# Outside the matrix, each promise runs once on every broker: in a cell of `_NAMED`, or else on the default form.
# The matrix adds another form of each broker, without and with an order.
_DEFAULT_FORMS = [
    "memory",
    "sqlite_lease",
    "postgres_lease",
    "mysql_lease",
    "kafka_plain",
    "rabbit_quorum",
    "redis",
    "nats",
]
_ROW_LOCKS = "postgres_rowlock-none"  # a main form, which would rarely have its turn among the nine of Postgres
_NAMED = {
    "test_a_running_process_takes_over_from_a_dead_one": "postgres_lease-none postgres_rowlock-none",
    "test_at_least_once": "postgres_rowlock-none mysql_lease-key nats-key",
    "test_a_crash_counts_as_an_attempt": "sqlite_own-none postgres_advisory-key",
    "test_a_killer_ends_without_attempts": "sqlite_lease-none sqlite_own-none postgres_own_lease-key shared_log-key",
    "test_a_killer_takes_no_other_with_it": "rabbit_quorum-key redis-none",
    "test_order_holds_and_nothing_repeats_while_processes_come_and_go": (
        "rabbit_stream-key rabbit_quorum-key kafka_plain-key"
    ),
    "test_a_stop_repeats_nothing_behind_an_unfinished_message": "postgres_wal-key",
    "test_free_processes_share_a_backlog": "shared_log-key",
    "test_a_free_process_gets_what_waits_behind_a_long_job": "rabbit_quorum-none",
    "test_a_slow_batch_that_is_not_full_leaves_new_messages_to_a_free_process": "sqlite_lease-none",
    "test_each_group_gets_its_messages_and_only_those": "rabbit_quorum-none shared_topic-none",
    "test_early_messages_reach_every_group_of_the_first_app": "redis-none mysql_rowlock-none",
    "test_a_new_group_gets_only_new_messages": "sqlite_lease-none",
    "test_a_waiting_key_holds_back_no_other": "rabbit_classic-key sqlite_lease-key",
    "test_a_waiting_key_holds_back_no_other_transaction": (
        "kafka_plain-key stored_rabbit-key stored_redis-key stored_nats-key"
    ),
    "test_a_waiting_message_holds_back_its_partition": "postgres_wal-key",
    "test_a_backlog_behind_a_limit_holds_back_no_other": "memory-none",
    "test_a_backlog_beyond_held_is_passed_over_or_named": "redis-key postgres_own_lease-key",
    "test_a_pause_outlasts_its_process": "kafka_plain-none postgres_fair-key sqlite_own_no_due-none",
    "test_the_count_outlasts_its_process": "kafka_retry-none mysql_own_lease-key",
    "test_a_waiting_retry_keeps_its_last_error": "redis-none",
    "test_a_handler_that_the_shutdown_cancels_has_not_failed": "mysql_lease-none",
    "test_no_attempt_begins_after_the_deadline": "redis-none postgres_own_rowlock-none postgres_lease-none",
    "test_a_requeued_letter_has_no_deadline": "redis-none",
    "test_a_request_gets_its_own_reply": "redis-key",
}
_NEEDS = {
    "test_a_new_group_gets_only_new_messages": "groups",
    "test_a_waiting_key_holds_back_no_other_transaction": "transactions",
    "test_a_waiting_message_holds_back_its_partition": "order by partition",
    "test_each_group_gets_its_messages_and_only_those": "groups",
    "test_early_messages_reach_every_group_of_the_first_app": "groups",
    "test_no_attempt_begins_after_the_deadline": "max_age",
    "test_the_age_of_a_requeued_letter_starts_again": "max_age",
}
_SLOW = {  # each waits for several leases or restarts
    "test_a_crash_counts_as_an_attempt",
    "test_a_killer_ends_without_attempts",
    "test_a_killer_takes_no_other_with_it",
    "test_a_live_process_keeps_its_messages",
    "test_a_process_keeps_a_message_that_it_has_taken_over",
    "test_a_retry_waits_through_many_restarts",
    "test_a_running_process_takes_over_from_a_dead_one",
    "test_many_killers",
    "test_many_retries_outlast_their_process",
    "test_no_attempt_begins_after_the_deadline",
    "test_the_age_of_a_requeued_letter_starts_again",
    "test_the_count_outlasts_its_process",
    "test_the_first_crash_counts_and_so_does_the_next",
}
_MORTAL = [name for name in PROMISING if not name.startswith("memory")]
_PUBLISHED = [name for name in _MORTAL if not name.startswith("postgres_wal")]  # a change is no publish
_AMONG = {
    "test_a_waiting_message_holds_back_its_partition": [name for name in PROMISING if name.endswith("-key")],
    "test_what_a_dying_publisher_was_told_is_true": _PUBLISHED,
    "test_what_only_the_server_finds_too_large_is_refused_or_stored": _PUBLISHED,
    # A stream of RabbitMQ drops its oldest messages when it is full, and refuses none.
    "test_a_refusal_of_the_server_reaches_the_publisher": [
        name for name in _PUBLISHED if not name.startswith("rabbit_stream")
    ],
}


def _cells_of(name):
    among = _MORTAL if getattr(PromiseConformance, name).check.kills else PROMISING
    among = _AMONG.get(name, among)
    named = _NAMED.get(name, "").split()
    order = named[0].partition("-")[2] if named else "none"
    for form in _DEFAULT_FORMS:
        cell = f"{form}-{order}"
        if cell in among and not any(other.startswith(broker_of(cell)) for other in named):
            named.append(cell)
    assert set(named) <= set(among), named
    further = rotated(name, [cell for cell in among if cell not in named], _NEEDS.get(name))
    if _ROW_LOCKS in among and _ROW_LOCKS not in further:
        further.append(_ROW_LOCKS)
    return cases_of(named, further, marks=pytest.mark.slow if name in _SLOW else ())


_CELLS = {name: _cells_of(name) for name in dir(PromiseConformance) if name.startswith("test_")}
assert _NAMED.keys() | _AMONG.keys() | _NEEDS.keys() | _SLOW <= _CELLS.keys()


@pytest.mark.cases("repetition", how="move")
@pytest.mark.timeout(1800)  # in one test, each of about 70 deaths waits for a lease
class TestPromises(PromiseConformance):
    runs_promises = True
    patience = 60.0

    def pytest_generate_tests(self, metafunc):
        metafunc.parametrize("cell_name", _CELLS[metafunc.function.__name__])

    @pytest.fixture
    async def cell(self, cell_name, site, fork, request):
        self._request = request
        async with running_cell(cell_name, site, fork, request) as cell:
            yield cell

    def refusing(self, broker, name):
        get = self._request.getfixturevalue
        return refusing(get("cell_name"), get)
