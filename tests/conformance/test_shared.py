"""The conformance suite where each name is read by a shared reader: from a log table, and from a topic."""

import pytest

from streamfw import Shared
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.testing.conformance import AppConformance
from streamfw_kafka import KafkaBroker, Topic
from streamfw_postgres import Log, PostgresBroker
from streamfw_postgres.admin.administration import PostgresAdministration
from tests.conformance import test_kafka, test_postgres

from .inherited import repeats_inherited

pytestmark = [pytest.mark.slow, pytest.mark.postgres]


def share(monkeypatch, broker_type, administration_type, source_of):
    """Give the suite's subscriptions a source object when this kind of broker first sees them."""

    def wrap(owner, method):
        plain = getattr(owner, method)

        def shared(self, given=(), *more):
            for one in given if isinstance(given, list | tuple) else [given]:
                if one.source is None and one.name.startswith("conformance.") and not one.name.endswith(".dead"):
                    one.source = source_of(one.name)
            return plain(self, given, *more)

        monkeypatch.setattr(owner, method, shared)

    wrap(broker_type, "capabilities_of")
    for method in ("open", "create_group"):
        wrap(broker_type.connection_type, method)
    for method in ("queues", "peek"):
        wrap(administration_type, method)


@pytest.fixture(scope="module")
def common(databases):
    database = databases.create(migrated=True)
    yield database
    databases.drop(database)


@repeats_inherited(AppConformance)  # tests/generated/combinations runs apps on this form
class TestLog(test_postgres.OnPostgres):
    quiet = 0.2

    @pytest.fixture
    def server(self, common):
        return common

    @pytest.fixture(autouse=True)
    def shared(self, monkeypatch):
        share(monkeypatch, PostgresBroker, PostgresAdministration, lambda name: Shared(Log(name)))

    async def test_a_schedule_fires_with_its_message(self, broker, connected_store, name):
        """The builder gives a schedule a plain queue, so its name is never a log."""
        await super().test_a_schedule_fires_with_its_message(broker, connected_store, f"schedule.{name}")

    # This test reschedules a retry. In a log, `reschedule` and unique keys act only on messages in the intake.
    test_a_replacement_cancels_the_jobs_that_it_removes = None


@pytest.mark.kafka
@pytest.mark.repetition
class TestTopic(test_kafka.TestKafka):
    quiet = 0.2

    @pytest.fixture(autouse=True)
    async def shared(self, monkeypatch, common):
        withdraw = KafkaBroker.connection_type.withdraw

        async def as_the_command_does(connection, name, group):
            await Administration.of(connection).queues([Subscription(name, group)])
            return await withdraw(connection, name, group)

        monkeypatch.setattr(KafkaBroker.connection_type, "withdraw", as_the_command_does)
        store = PostgresBroker(common.dsn, auto_migrate=True)
        async with store.connect() as connection:
            # Starts the listener, which no test then counts as its own task.
            connection.log_store.watch("nothing", print)
            await connection._wakeups.listener.listening.wait()
            share(
                monkeypatch,
                KafkaBroker,
                KafkaBroker.connection_type,
                lambda name: Shared(Topic(name), store="db").within({"db": store}, lambda _: connection),
            )
            yield
