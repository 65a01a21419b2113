"""The conformance suite on a table of the service, in each form. All names share one table."""

import pytest
from msgspec.structs import replace

from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw_postgres import PostgresBroker, QueueTable
from streamfw_postgres.connection import PostgresConnection

from .test_postgres import MAX_BODY, OnPostgres

pytestmark = pytest.mark.postgres

TABLE = """
create table job (
  id bigint generated always as identity primary key, name text not null, body bytea not null, headers bytea,
  message_id text, key text, priority int not null default 0, tries int not null default 0, until timestamptz,
  due timestamptz not null default now(), created timestamptz not null default now());
create index on job (name, priority, due, id);
create index on job (name, key, id)"""
ROLES = {
    **{role: role for role in ("headers", "message_id", "key", "priority", "due", "created")},
    "queue": "name",
    "payload": "body",
    "attempts": "tries",
}


def on_table(routes, subscription):
    """Give a subscription to a plain name the table that the name is routed to."""
    if subscription.source is None and (table := routes.table_of(subscription.name)) and not table.mistakes():
        priority = None if subscription.ordered_by else table.priority
        subscription.source = replace(table, name=subscription.name, priority=priority)
    return subscription


class Routes(TableRoutes):
    def table_of(self, name):
        """A route counts as a subscriber, so the names that the suite needs without one have none."""
        return None if name.endswith((".misspelt", ".nobody")) else super().table_of(name)


class TableConnection(PostgresConnection):
    async def open(self, subscription):
        source = await super().open(on_table(self.routes, subscription))
        self.routes.note(subscription)
        return source


class TableBroker(PostgresBroker):
    def capabilities_of(self, subscription):
        return super().capabilities_of(on_table(self.routes, subscription))

    def mistakes(self, subscription):
        return super().mistakes(on_table(self.routes, subscription))

    def new_connection(self):
        return TableConnection(self.database(), self._settings, self._row_decoders, self.routes, self._emit_slots)


@pytest.mark.usefixtures("migrated")
class OnOwnTable(OnPostgres):
    leases = False

    @pytest.fixture
    async def broker(self, server):
        self.facts, connection = server, await server.connect()
        try:
            await connection.execute(TABLE)
        finally:
            await connection.close()
        return self.another(PostgresBroker(server.dsn))

    def another(self, broker):
        table = QueueTable("job", id="id", form=self.form, leased_until="until" if self.leases else None, **ROLES)
        other = TableBroker(broker.url, max_body=MAX_BODY, auto_migrate=True)
        other.routes = Routes({"*": table})
        return other

    # A table has no groups.
    test_every_group_gets_every_message = None
    test_every_group_handles_every_message = None
    test_a_later_group_gets_what_comes_after = None
    test_a_group_that_is_withdrawn_gets_nothing_more = None
    test_created_groups_collect_their_messages = None
    test_a_process_for_one_subscriber_creates_all_groups = None
    test_dead_letters_are_listed_requeued_and_purged = (
        None  # with a second group; see tests/features/own_tables/postgres
    )
    # Unique messages, cancelling and rescheduling are refused, because they need columns and indexes of ours.
    test_one_message_per_unique_key_waits = None
    test_waiting_messages_are_cancelled_and_rescheduled = None
    test_a_replacement_cancels_the_jobs_that_it_removes = None
    # These stores work on the standard table, under names that no pattern routes.
    test_a_schedule_fires_with_its_message = None
    test_relays_find_each_other_and_take_over_rows = None
    test_a_queue_with_a_row_in_work_is_not_moved = None


@pytest.mark.repetition  # another form; tests/features/own_tables has its own tests
class TestLeases(OnOwnTable):
    form, leases = "lease", True


@pytest.mark.repetition
class TestRowLocks(OnOwnTable):
    form = "rowlock"

    async def test_the_pause_of_a_retry(self, broker, name, capabilities):
        """Without a column for leases, a retry also waits for the other rows of its claim, which this test keeps."""
        self.leases = True
        await super().test_the_pause_of_a_retry(self.another(broker), name, capabilities)

    async def test_fetch_minds_the_bytes(self, broker, name):
        """Likewise, the rows that exceed the bytes of a fetch stay locked until the others are settled."""
        self.leases = True
        await super().test_fetch_minds_the_bytes(self.another(broker), name)


@pytest.mark.repetition
class TestAdvisoryLocks(OnOwnTable):
    form = "advisory"
