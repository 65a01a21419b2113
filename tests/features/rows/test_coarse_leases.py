"""On Postgres, a lease column in whole seconds has no room for a token. So its time must identify a claim."""

from types import SimpleNamespace

import pytest

from streamfw.contracts.leases import Claim
from tests.features.rows.rows_kit import Rows, database_for

pytestmark = [pytest.mark.postgres, pytest.mark.usefixtures("migrated")]

LEASE = 600


def stop_clocks(monkeypatch, seconds):
    """Let the clocks of the server and of the search for unseen rows stand, so many seconds after a full second."""
    now = f"(timestamptz '2100-01-01' + interval '{seconds:f} s')"
    monkeypatch.setattr("streamfw_postgres.own_tables.sql.NOW", now)
    monkeypatch.setattr("streamfw_postgres.own_tables.lost_claims.NOW", now)
    clock = SimpleNamespace(monotonic=lambda: seconds)
    monkeypatch.setattr("streamfw_postgres.own_tables.lost_claims.time", clock)
    monkeypatch.setattr("streamfw.brokerkit.leases.in_doubt.time", clock)


@pytest.mark.parametrize("fraction", [0.0, 0.01, 0.5, 0.99])
async def test_a_claim_without_an_answer_returns_its_attempt_before_the_lease_ends(fraction, request, monkeypatch):
    with database_for("postgres", request) as db:
        rows = Rows(db, "own", "lease")
        await db.sql("alter table job alter leased_until type timestamptz(0)")
        async with rows.process({"lease": LEASE}) as process:
            claims = process.source.claims
            await process.put("a earlier", "b unseen", "c later")
            for key, offset in {"a": -2, "b": 0, "c": 2}.items():
                stop_clocks(monkeypatch, fraction + offset)
                await rows.lease_to_another(
                    f"lane = '{key}'", claims._table.sql.seconds_from_now("leased_until", str(LEASE))
                )

            claim = Claim(1, fraction + LEASE)
            claims.in_doubt.record(claim)
            while claim in claims.in_doubt.search_at:
                due = max(claims.in_doubt.search_at[claim], fraction)
                assert due < claim.until
                stop_clocks(monkeypatch, due)
                async with claims.in_doubt.lock:
                    await claims.in_doubt.search()

            assert [row[0] for row in await db.sql("select attempts from job order by id")] == [1, 0, 1]
