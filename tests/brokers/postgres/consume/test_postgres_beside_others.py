"""The jobs of the Postgres benchmarks work. Each raises unless it has handled all messages."""

from functools import partial

import pytest

from benchmarks.common.drains import WORKERS
from benchmarks.peers.postgres_queues import pgqueuer_drain
from benchmarks.scenarios.postgres.jobs import Rows
from benchmarks.scenarios.postgres.own_table import Replying
from tests.services.postgres import Postgres


async def test_the_peer_handles_all_jobs(database: Postgres) -> None:
    assert (await pgqueuer_drain(database.dsn, 0, 50)).count == 45


@pytest.mark.sampled
@pytest.mark.parametrize(
    "kind", [partial(Rows, form="lease"), partial(Rows, form="rowlock"), Replying], ids=["lease", "rowlock", "reply"]
)
async def test_the_app_and_the_loop_empty_a_queue(database: Postgres, migrated, kind) -> None:
    backlog = kind(database.as_superuser().dsn, 0)
    assert (await backlog.by_the_service(WORKERS, 600)).count == (await backlog.by_hand(WORKERS, 600)).count == 540
