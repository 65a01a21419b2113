"""Postgres: the queue table in both forms and a service's own table, beside loops by hand and other queues."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from benchmarks.common.drains import HAND, OURS, QUEUE_TABLE, WORKERS, drain, pair
from benchmarks.common.jobs import BODY
from benchmarks.common.queue import server, settings_of
from benchmarks.common.source_loop import CLAIM
from benchmarks.harness import Case, Headline, Run, Sample, Scenario
from benchmarks.harness.loops import run
from benchmarks.harness.tables import figure, ratio, table, uncompared, wrapped
from benchmarks.peers import postgres_queues as peers
from benchmarks.peers import ruststream
from streamfw.vocabulary.queue_table import Form

from .jobs import Publishes, Rows
from .own_table import OwnTable, Replying

# Both forms get the same backlog, which fits into the server's buffers. A lease writes each row twice, so in a larger
# table it would also measure the disk, and the ratio of the forms would depend on the machine.
ROWS, FEW = 100_000, 10_000
LEASE, LOCK, PGQUEUER = f"{QUEUE_TABLE}: {OURS}", f"row locks: {OURS}", f"{QUEUE_TABLE}: pgqueuer"
_OTHER_FORMS: dict[str, Form] = {f"own table, row locks: {OURS}": "rowlock", f"own table, advisory: {OURS}": "advisory"}
HEADLINES = [
    Headline("Postgres: backlog", LEASE, f"{QUEUE_TABLE}: {HAND}"),
    Headline("Postgres: backlog by row locks", LOCK, f"row locks: {HAND}"),
    Headline("Postgres: publish", *(f"publish: {who}" for who in (OURS, HAND, "pgqueuer"))),
    Headline("Postgres: backlog in an own table", *(f"own table: {who}" for who in (OURS, HAND, ruststream.NAME))),
    Headline("Postgres: reply into a second table", f"reply: {OURS}", f"reply: {HAND}"),
]


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts = dict(ruststream.FACTS)

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with server() as running:
            dsn, pid = running.facts.dsn, running.server.pid() or 0
            facts.update(run(settings_of(dsn), loop))
            publishes, own = Publishes(dsn, pid), OwnTable(dsn, pid)

            async def by_the_peer(rows: int) -> Sample:
                await own.fill(ruststream.WARM + rows)
                url = dsn.replace("@/", "@localhost/")  # sqlx needs a host there; the socket in the query replaces it
                return ruststream.drain(url, "lease", WORKERS, rows, server=pid)

            yield [
                *pair(QUEUE_TABLE, Rows(dsn, pid, "lease"), WORKERS, loop, ROWS),
                *pair("row locks", Rows(dsn, pid, "rowlock"), WORKERS, loop, ROWS)[::-1],
                drain(PGQUEUER, partial(peers.pgqueuer_drain, dsn, pid), loop, FEW),
                drain(f"publish: {HAND}", publishes.by_hand, loop, ROWS // 2),
                drain(f"publish: {OURS}", publishes.by_streamfw, loop, ROWS // 2),
                drain("publish: pgqueuer", partial(peers.pgqueuer_publish, dsn, pid, BODY), loop, ROWS // 2),
                *pair("own table", own, WORKERS, loop, ROWS // 2),
                drain(f"own table: {ruststream.NAME}", by_the_peer, loop, ruststream.ROWS),
                *(
                    drain(name, partial(OwnTable(dsn, pid, form).by_the_service, WORKERS), loop, ROWS // 2)
                    for name, form in _OTHER_FORMS.items()
                ),
                *pair("reply", Replying(dsn, pid), WORKERS, loop, FEW // 2),
            ]

    about = (
        f"{ROWS:,} messages of 105 bytes wait in the queue table, and are claimed by lease. Commits sync to disk, and "
        "autovacuum is off. The loop by hand runs the broker's statements on one connection, and its workers share "
        f"claims of {CLAIM} messages. It settles one claim before it makes the next, while streamfw does both at "
        "once.\n\nA case has 8 workers. In *publish*, "
        "streamfw gets single messages from 100 tasks, while the others store 100 messages per call. In *reply*, the "
        f"handler's result is committed into a second table. {peers.SETTINGS} {ruststream.SETTINGS}"
    )
    return Scenario(name="postgres", title="Postgres", about=about, cases=cases, minutes=5.5, facts=facts)


def section(run: Run) -> str:
    """Return the tables, and the comparison of the two forms."""
    locks, leases = run.case(LOCK), run.case(LEASE)
    forms = (
        f"Compared within each round, row locks have {ratio(locks.speeds, leases.speeds)} times the speed of leases. "
        f"They cost the server {figure(locks.server_us)} µs per message, and leases {figure(leases.server_us)}. "
        "Which form is faster depends on whether the server or the client is the limit."
    )
    return f"{table(uncompared(run))}\n{wrapped(forms)}"
