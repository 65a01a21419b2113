"""Random and fixed histories.

`TEST_HISTORIES` sets the number of random ones in each test, and `TEST_SEEDS` the number of tests for each form.
"""

import os

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.generated.guarantees.cell import CELLS

from .steps import SHARING
from .world import LONG

QUEUES = [name for name in CELLS if not name.startswith("postgres_wal")]  # a replication slot is no queue
SEEDS = int(os.environ.get("TEST_SEEDS", "1"))
PER_SEED = 20

# The number of histories outside the matrix.
SLICE = {
    "memory-none": 12,
    "memory-key": 12,
    "sqlite_lease-key": 8,
    "sqlite_own-key": 4,
    "postgres_lease-key": 4,
    "postgres_rowlock-none": 3,
    "mysql_lease-key": 3,
    "stored_redis-key": 4,
    "rabbit_quorum-none": 3,
    "nats-none": 2,
}


def seeded_cases():
    """Every test of the matrix has a seed of its own."""
    for cell, count in SLICE.items():
        yield pytest.param(cell, count, 0, id=cell)
    for number, cell in enumerate(QUEUES * SEEDS, start=1):
        marks = [pytest.mark.repetition, pytest.mark.timeout(3600)]
        yield pytest.param(cell, PER_SEED, number, id=f"{cell}-seed{number:03}", marks=marks)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("cell_name", "count", "number"), list(seeded_cases()))
def test_every_answer_and_view_agrees_with_the_model(new_history, count, number):
    options = settings(
        max_examples=int(os.environ.get("TEST_HISTORIES", count)),
        stateful_step_count=15,
        phases=[Phase.generate],  # shrinking would wait for each failure again
        database=None,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(number)(new_history), settings=options)


def _cells(*in_slice):
    ordered = [name for name in QUEUES if name.endswith("-key")]
    return [pytest.param(name, marks=() if name in in_slice else pytest.mark.repetition) for name in ordered]


REPAIRS = [
    ("cancel", {"by_key": False}),
    ("reschedule", {"by_key": False, "delay": 0}),
    ("reschedule", {"by_key": False, "delay": LONG}),
    ("retry_now", {}),
    ("discard", {"dead_letter": False}),
    ("discard", {"dead_letter": True}),
]


@pytest.mark.parametrize("cell_name", _cells("sqlite_lease-key", "postgres_lease-key"))
def test_each_repair_of_a_held_key(new_history):
    """A retry holds its key, and two messages wait behind it."""
    history = new_history()
    try:
        history.begin(limited=False, jobs=False, working=True, first=[])
        for name, arguments in REPAIRS:
            for act in ("fail", "pass", "pass"):
                history.publish(arguments={"key": f"{name}{arguments}"[-20:], "act": act})
            (*_, holder) = history.model.having("retrying")
            getattr(history, name)(arguments={"pick": holder, **arguments})
            if not history.model.working:
                history.start_or_stop(arguments={})
    finally:
        history.teardown()


@pytest.mark.repetition
@pytest.mark.parametrize("cell_name", ["stored_kafka-none"])
@pytest.mark.parametrize(("name", "arguments"), [("purge", {}), ("discard", {"pick": 0, "dead_letter": False})])
def test_a_refusal_leaves_the_store_alone(new_history, name, arguments):
    history = new_history()
    try:
        history.begin(limited=False, jobs=False, working=True, first=[])
        history.publish_delayed(arguments={"key": "a", "act": "pass", "delay": LONG})
        getattr(history, name)(arguments=arguments)
        assert history.model.having("removed")
    finally:
        history.teardown()


@pytest.mark.parametrize("cell_name", ["kafka_retry-none"])
def test_a_retry_topic_has_messages_in_every_state(new_history):
    """Behind a retry with a long pause lie a discarded retry, and a requeued letter that waits, runs and ends."""
    history = new_history()
    try:
        history.begin(limited=False, jobs=False, working=True, first=[("a", "fail"), ("a", "fail")])
        history.start_or_stop(arguments={})
        history.publish(arguments={"key": "a", "act": "hold"})
        _, discarded, requeued = history.model.entries.values()
        history.discard(arguments={"pick": discarded, "dead_letter": False})
        history.discard(arguments={"pick": requeued, "dead_letter": True})
        history.requeue(arguments={"pick": requeued})
        history.start_or_stop(arguments={})
        history.let_a_handler_end(arguments={"pick": requeued})
        assert [one.state for one in history.model.entries.values()] == ["retrying", "removed", "done"]
    finally:
        history.teardown()


@pytest.mark.parametrize("cell_name", ["rabbit_quorum-none"])
def test_a_delay_of_the_server_outlasts_its_group(new_history):
    history = new_history()
    try:
        history.begin(limited=False, jobs=False, working=True, first=[("a", "fail")])
        history.publish_delayed(arguments={"key": "a", "act": "pass", "delay": LONG})
        history.purge(arguments={})
        history.forget(arguments={})
        assert [one.state for one in history.model.entries.values()] == ["removed", "delayed"]
    finally:
        history.teardown()


@pytest.mark.slow
@pytest.mark.parametrize("cell_name", SHARING)
def test_unequal_replicas_use_the_whole_limit(new_history):
    history = new_history()
    try:
        history.begin(limited=True, jobs=False, working=True, replica=True, first=[])
        for _ in range(10):  # a source that divides the limit must have noticed the replica
            history.let_time_pass(arguments={})
        for _ in range(5):
            history.publish(arguments={"key": None, "act": "hold"})
        assert len(history.model.having("running")) == history.model.limit
    finally:
        history.teardown()


@pytest.mark.parametrize("state", ["draining", pytest.param("paused", marks=pytest.mark.repetition)])
@pytest.mark.parametrize(
    "cell_name", [SHARING[0], *(pytest.param(one, marks=pytest.mark.repetition) for one in SHARING[1:])]
)
def test_a_queue_works_while_its_replica_retires(new_history, state):
    """Then a deploy removes the subscriber, and leaves a retry and a delayed message behind."""
    history = new_history()
    try:
        history.begin(limited=True, jobs=False, working=True, replica=True, first=[(None, "hold")] * 3)
        history.retire_the_replica(arguments={"state": state})
        history.publish(arguments={"key": None, "act": "fail"})
        history.publish_delayed(arguments={"key": None, "act": "pass", "delay": LONG})
        history.deploy_without_the_subscriber(arguments={"renames": False})
    finally:
        history.teardown()


@pytest.mark.parametrize("cell_name", ["memory-key", "sqlite_lease-key", "postgres_lease-key"])
def test_a_replaced_retry_frees_its_key(new_history):
    history = new_history()
    try:
        history.begin(limited=False, jobs=False, working=True, first=[])
        unique = {"key": "a", "act": "fail", "unique_key": "u", "if_waiting": "replace"}
        history.publish_unique(arguments=unique)
        history.reschedule(arguments={"pick": 0, "by_key": True, "delay": 0})
        history.publish(arguments={"key": "a", "act": "pass"})
        history.start_or_stop(arguments={})
        history.publish_unique(arguments=unique)
        history.start_or_stop(arguments={})
        assert [one.state for one in history.model.entries.values()] == ["removed", "done", "delayed"]
    finally:
        history.teardown()


@pytest.mark.parametrize("cell_name", ["nats-none"])
def test_a_process_learns_of_retries_from_a_broker_that_moves_no_dead_letters(new_history):
    """Its state names the retry of an earlier process, until that is purged."""
    history = new_history()
    try:
        history.begin(limited=False, jobs=True, working=True, first=[("a", "fail")])
        history.pause_over_a_deploy(arguments={})
        assert history.world.diagnosis().state == "retrying"
        history.purge(arguments={})
        assert history.world.diagnosis().state == "idle"
    finally:
        history.teardown()


@pytest.mark.parametrize("cell_name", ["nats-key"])
def test_a_new_process_forgets_a_discarded_retry(new_history):
    history = new_history()
    try:
        history.begin(limited=False, jobs=True, working=True, first=[("b", "fail")])
        history.pause_over_a_deploy(arguments={})
        history.discard(arguments={"pick": 0, "dead_letter": False})
        assert history.model.having("removed")
    finally:
        history.teardown()
