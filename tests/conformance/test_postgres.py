"""The conformance suite over PostgresBroker, on the newest server and the oldest that is tested."""

from dataclasses import replace

import pytest

from streamfw.broker import Broker
from streamfw.testing.conformance import BrokerConformance
from streamfw.vocabulary.queue_table import Form
from streamfw_postgres import PostgresBroker
from tests.services.pgbouncer import pgbouncer
from tests.services.postgres import Postgres

from .inherited import GUARANTEES, repeats_inherited

MAX_BODY = 2 * 1024 * 1024
CUT = """select pg_terminate_backend(pid) from pg_stat_activity
where datname = current_database() and usename = current_user and pid <> $1"""


class OnPostgres(BrokerConformance):
    grace = 15.0
    patience = 25.0  # less than a lease
    quiet = 0.5
    form: Form = "lease"

    @pytest.fixture
    def server(self, database: Postgres) -> Postgres:
        return database

    @pytest.fixture
    def broker(self, server: Postgres) -> Broker:
        self.facts = server
        return PostgresBroker(server.dsn, form=self.form, max_body=MAX_BODY, auto_migrate=True)

    def another(self, broker: Broker) -> Broker:
        return PostgresBroker(broker.url, form=self.form, max_body=MAX_BODY, auto_migrate=True)

    async def interrupt(self, broker: Broker) -> bool:
        """Every backend of the database is ended by the server, as an administrator's restart does."""
        connection = await self.facts.connect()
        try:
            await connection.execute(CUT, connection.get_server_pid())
        finally:
            await connection.close()
        return True


@pytest.mark.postgres
@pytest.mark.usefixtures("migrated")
@repeats_inherited(*GUARANTEES)
class TestPostgres18(OnPostgres):
    """The wheel's server, over a Unix socket."""


@pytest.mark.postgres15
@pytest.mark.usefixtures("migrated")
@pytest.mark.repetition  # another version
class TestPostgres15(OnPostgres):
    """Debian's server, over TLS; it is there, and refuses the wrong password."""

    def unreachable(self, broker: Broker, password: str) -> Broker:
        return PostgresBroker(replace(self.facts, password=password).dsn)

    @pytest.fixture
    def server(self, database15: Postgres) -> Postgres:
        return database15


@pytest.mark.postgres
@pytest.mark.repetition  # another form; tests/brokers/postgres/rowlock has its own tests
@pytest.mark.usefixtures("migrated")
class TestRowLocks18(OnPostgres):
    """Every subscription by row locks."""

    form = "rowlock"


@pytest.mark.postgres15
class TestRowLocks15(TestPostgres15):
    """The same on the older server."""

    form = "rowlock"


@pytest.mark.postgres
@pytest.mark.repetition  # another form
class TestAdvisoryLocks18(OnPostgres):
    """Every subscription by advisory locks."""

    form = "advisory"


@pytest.mark.postgres15
class TestAdvisoryLocks15(TestPostgres15):
    """The same on the older server."""

    form = "advisory"


@pytest.mark.pgbouncer
@pytest.mark.postgres
@pytest.mark.repetition  # tests/generated/combinations includes the pooler
class TestBehindPgBouncer(OnPostgres):
    """Each transaction gets another server process, and there is no direct URL. The database is empty at first, so
    each feature also has to create its tables."""

    @pytest.fixture
    def broker(self, server):
        self.facts = server
        with pgbouncer(server, "transaction", server_round_robin=1, min_pool_size=2) as pooled:
            yield PostgresBroker(
                f"{pooled.dsn}{'&' if '?' in pooled.dsn else '?'}poll=0.2",
                form=self.form,
                max_body=MAX_BODY,
                auto_migrate=True,
            )


@pytest.mark.postgres
class TestRowLocksBehindPgBouncer(TestBehindPgBouncer):
    """The same by row locks."""

    form = "rowlock"
