"""Every pair of features keeps the guarantees, or is refused at build."""

import random
from pathlib import Path

import pytest

from tests.services.postgres import Postgres

from .cases import (
    AXES,
    HALF_BROKEN,
    IMPOSSIBLE,
    REFUSED,
    Case,
    completed,
    each_value,
    half_broken_cases,
    pairs_of,
    pairwise,
    random_cases,
)
from .ledger import MAIN_GROUP
from .running import run
from .service import Service
from .site import Site, databases_of, needs_impatient_rabbit, servers

pytestmark = pytest.mark.xdist_group("combinations")

ONCE_BROKEN = [  # these need more than two values
    "source=lease using=asyncpg commits=slow order=key",
    "source=memory using=asyncpg outbox=always commits=slow order=key",
    "source=memory transaction=store commits=cut inbox=done",
    "source=lease publisher=many using=scoped layers=middleware",
    "source=rabbit publisher=foreign inbox=done",
    "source=rabbit publisher=foreign transaction=store commits=cut",
    "source=stream publisher=foreign transaction=store commits=cut",
    "source=wal publisher=foreign transaction=own commits=cut",
    "source=rabbit event=failing",
    "source=memory inbox=done neighbours=app",
    "source=lease event=kill order=key",
    "source=rabbit event=timeout workers=8 order=key",
    "source=kafka event=join pace=slow workers=8 order=key",
    "source=lease event=blip second=blip workers=8 order=key",
    "source=rabbit using=asyncpg outbox=table neighbours=login",
    "source=lease event=deploy second=kill third=pause pace=slow workers=8 limit=running",
    "source=lease event=failover publisher=many order=key",
    "source=lease event=lost transaction=own outbox=always",
    "source=lease event=silent order=key",
    "source=redis event=cutoff outbox=always",
]


on_all_servers = pytest.mark.cases("postgres", "pgbouncer", "mysql", "kafka", "rabbit", "redis", "nats")


def assert_all_pass(cases, services_directory, directory, processes):
    with servers(services_directory, cases) as running:
        failures, _ = run(cases, running, directory, processes=processes)
    assert not failures, f"{len(failures)} cases failed:\n" + "\n".join(failures)


@on_all_servers
@pytest.mark.timeout(3600)  # each case has its own limit, and a busy machine admits fewer cases at once
def test_every_value(services_directory, tmp_path):
    """A part of the next test's cases. It leaves out those that need a RabbitMQ node of their own."""
    cases = each_value([case for case in pairwise() if not needs_impatient_rabbit(case)])
    assert {case.source for case in cases} == set(AXES["source"])
    assert_all_pass(cases, services_directory, tmp_path, processes=1)


@on_all_servers
@pytest.mark.long
@pytest.mark.timeout(7200)
def test_every_pair_of_values(services_directory, tmp_path):
    cases = pairwise()
    assert set().union(*map(pairs_of, random_cases(1, 300))) <= set().union(*map(pairs_of, cases))
    assert_all_pass([*cases, *map(Case.parse, ONCE_BROKEN)], services_directory, tmp_path, processes=2)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("pattern", "reason"), REFUSED)
def test_build_refuses_with_the_listed_reason(pattern, reason):
    rng = random.Random(1)
    others = [other for other, _ in REFUSED + IMPOSSIBLE if other is not pattern]
    unused = Postgres(host="127.0.0.1", port=1, user="u", password="p", database="d", sockets=Path())
    for _ in range(5):
        case = completed({axis: rng.choice(sorted(values)) for axis, values in pattern.items()}, rng, others)
        direct = {name: unused.named(name) for name in databases_of(case)}
        url = {"kafka": "kafka://127.0.0.1:1", "memory": "memory://"}.get(case.source, "amqp://127.0.0.1:1")
        url = f"{case.source}://127.0.0.1:1" if case.source in ("redis", "nats") else url
        url = "mysql://u:p@127.0.0.1:1/d" if case.source == "mysql" else url
        url = "sqlite:////nowhere/queues.db" if case.source == "sqlite" else url
        site = Site(
            "refused",
            Path(),
            {"default": url} | {name: one.dsn for name, one in direct.items()},
            direct=direct,
        )
        if case.change == "move":
            site.urls["default"] = site.urls["db"] = site.urls["db" if case.on_postgres else "default"]
        with pytest.raises(ExceptionGroup) as refusal:
            Service(case, site, None, MAIN_GROUP).app.build()
        assert any(reason in str(error) for error in refusal.value.exceptions), f"{case}: {refusal.value}"


def test_the_half_broken_parts_take_turns():
    events = [[event for event in case.events if event in HALF_BROKEN] for case in half_broken_cases(1, 12)]
    assert events == [[event] for event in HALF_BROKEN] * 2


def test_a_line_names_its_case():
    assert [Case.parse(str(case)) for case in random_cases(3, 20)] == random_cases(3, 20)
    with pytest.raises(ValueError, match="order=yes: choose from none, key"):
        Case.parse("order=yes")
