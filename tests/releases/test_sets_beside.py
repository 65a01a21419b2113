"""A process of 2c68d70f, which ends sets in another way, works on the records of a set that today's code has sealed."""

import asyncio
from datetime import timedelta

import pytest

from streamfw import App, subscriber
from streamfw.jobs import Jobs
from tests.helpers import eventually
from tests.unit.jobs.kit import reaches, store_url

from .conftest import HERE, only, repetition

# In one worker, each release is unpacked and compiled once.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("releases")]


@only("2c68d70f")
@pytest.mark.parametrize("kind", ["sqlite", repetition("mysql"), repetition("postgres")])
async def test_it_ends_the_final_message_and_the_set_is_removed(release, kind, request, monkeypatch):
    @subscriber("pages")
    async def page(number: int) -> int:
        return number

    async def is_removed():
        return [await jobs.get(id + end) for end in ("", ".0", ".then")] == [None] * 3

    monkeypatch.setattr("streamfw.jobs.keeper._SWEEP_INTERVAL", 0.0)
    url, jobs = store_url(kind, request), Jobs("pages", keep=timedelta(seconds=0.01))
    async with App(page, broker=url, components=[jobs]).running():
        id = await jobs.publish_all("pages", [1, 2], then="merge")
        await reaches(jobs, f"{id}.then", "waiting")
    await asyncio.to_thread(release.then, HERE / "sets_beside.py", url, id)
    async with App(broker=url, components=[jobs]).running():
        await eventually(is_removed)
