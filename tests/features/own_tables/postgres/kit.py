"""A table with every role, and apps that run on tables of the test's own."""

from contextlib import asynccontextmanager

import msgspec
import pytest

from streamfw import App, Backoff
from streamfw_postgres import PostgresBroker, QueueTable
from tests.helpers import eventually

FORMS = ["lease", "rowlock", "advisory"]
every_form = pytest.mark.parametrize("form", FORMS)
QUICKLY = Backoff(first=0.01, max=0.01)

JOB = """
create table job (
  id bigint generated always as identity primary key, n int not null default 0, customer text,
  tries int not null default 0, run_at timestamptz not null default now(), locked_until timestamptz,
  done_at timestamptz, dead_at timestamptz, why text);
create index on job (run_at, id) where done_at is null and dead_at is null;
create index on job (customer, id) where done_at is null and dead_at is null;
create table effect (n int)"""


class Job(msgspec.Struct):
    id: int
    n: int


def jobs(form, **roles):
    every = {"attempts": "tries", "due": "run_at", "done": "done_at", "dead": "dead_at", "error": "why"}
    lease = {"leased_until": "locked_until"} if form == "lease" else {}
    return QueueTable("job", id="id", form=form, **{"key": "customer", **every, **lease, **roles})


def broker_of(database, **options):
    return PostgresBroker(database.dsn, **{"auto_migrate": True, "poll": 0.1, **options})


@asynccontextmanager
async def running(database, *handlers, **options):
    async with App(*handlers, broker=broker_of(database, **options), name="shop").running() as app:
        yield app


async def fill(sql, count, customer="null"):
    await sql.execute(f"insert into job (n, customer) select n, {customer} from generate_series(1, {count}) n")


async def finished(sql, count):
    await eventually(lambda: sql.fetchval("select count(*) = $1 from job where done_at is not null", count))
