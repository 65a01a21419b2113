"""The deadline of a claim is by the server's clock."""

from streamfw_postgres.consume.claim_deadlines import ClaimDeadlines, one_unless_late_sql
from streamfw_postgres.sessions.database import Database
from streamfw_postgres.sessions.dedicated import DedicatedConnection


async def test_a_process_whose_clock_is_behind_takes_over_leases_all_the_same(database):
    role = DedicatedConnection("claiming", Database(database.dsn, 60).connect, 60)
    deadlines, claim = ClaimDeadlines(role, term=600), f"select {one_unless_late_sql('$1')}"
    deadlines.deadline_offset -= 3600
    try:
        assert [[row[0] for row in await deadlines.fetch(claim)] for _ in range(2)] == [[1], [1]]
        assert role.statements == 4  # one has failed, and one has asked for the time
    finally:
        await role.close()
