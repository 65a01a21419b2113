"""A shared group under faults."""

import random

import pytest

from streamfw.administration import Administration
from streamfw.errors import BrokerRefused

from .shared import KILLED, SUSPENDED, judge, shared_run
from .shared_operators import Account, KafkaOperator, operated_group

pytestmark = pytest.mark.cases("kafka", log="topic")


@pytest.mark.slow
@pytest.mark.postgres
async def test_each_fault_once(own_durable_postgres, tmp_path):
    counts = await shared_run(own_durable_postgres, tmp_path, seed=1, messages=6000, faults=6, members=2)
    assert (counts["handled"], len(counts["faults"])) == (6000, 5)


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.parametrize("log", ["table", "topic"])
async def test_each_operator_step_once(database, log, request):
    url = request.getfixturevalue("kafka").url if log == "topic" else None
    assert len((await operated_group(database.dsn, url, seed=1, steps=12))["operator_steps"]) == 6


def test_the_account_objects_to_repeats_and_to_discarded_messages():
    account = Account()
    account.expect([1, 2])
    account.finish(1)
    account.discard(surely=True)
    account.finish(1)
    account.finish(2)
    assert account.unexpected == [1, 2]


def test_the_oracle_objects():
    entries = [(1, 4, 4, 1, "a"), (2, 0, 0, 1, "a"), (3, 0, 0, 2, "b")]
    assert len(judge(entries, 5, [], set()).faults) == 3
    assert not judge(entries[1:], 1, [(KILLED, "a", 2.5, 2.6)], set()).faults
    suspended = [(SUSPENDED, "b", 0.5, 3.0)]
    assert not judge([(2.5, 0, 0, 2, "a"), (3, 0, 0, 1, "b")], 1, suspended, set()).faults
    assert judge([(2.5, 0, 0, 1, "a"), (3, 0, 0, 2, "b")], 1, suspended, set()).faults


@pytest.mark.kafka
@pytest.mark.postgres
async def test_a_running_group_cannot_be_forgotten_after_its_topic_was_recreated(database, kafka):
    run = KafkaOperator(database.dsn, kafka.url, random.Random(0))
    async with run.brokers()["default"].connect() as admin:
        try:
            for group in run.accounts:
                await run.start(group)
            await run.recreate(admin)
            await run.write(admin)
            await run.catch_up(run.group)
            with pytest.raises(BrokerRefused, match="still reads"):
                await Administration.of(admin).withdraw(run.name, run.group)
        finally:
            for group in run.accounts:
                await run.stop(group)
