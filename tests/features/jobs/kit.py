import asyncio

from streamfw import Backoff
from streamfw.jobs import Jobs
from tests.helpers import eventually

STORES = "memory", "sqlite", "mysql", "postgres"
SOON = Backoff(first=0.01, factor=1, max=0.01, jitter=False)


class Detailed(Jobs):
    detailed = True


async def reaches(jobs, identity, state):
    """Return a job when it has this state."""

    async def found():
        job = await jobs.get(identity)
        return job if job is not None and job.state == state else None

    return await eventually(found, message=f"{identity} is {state}")


async def for_ever():
    await asyncio.Event().wait()


def store_url(kind, request):
    """Return the URL of a new store of this kind. Postgres has its tables."""
    if kind == "memory":
        return "memory://"
    if kind == "sqlite":
        return f"sqlite:///{request.getfixturevalue('tmp_path')}/q.db?synchronous=normal"
    if kind == "mysql":
        return f"{request.getfixturevalue('mysql').url}?poll=0.05"
    request.getfixturevalue("migrated")
    return request.getfixturevalue("database").dsn
