"""One payload in the place of many, in each method that takes many."""

import asyncio
from dataclasses import dataclass
from typing import NamedTuple

import pydantic
import pytest

from streamfw import App, Publisher, SyncPublisher
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.testing import TestApp


class Model(pydantic.BaseModel):
    id: int


class Models(pydantic.RootModel[list[int]]):
    def __iter__(self):
        return iter(self.root)


class Pair(NamedTuple):
    id: int
    item: str


@dataclass
class Order:
    id: int


async def stream():
    yield 1


@pytest.mark.parametrize("way", ["App", "Publisher", "Jobs", "SyncApp", "SyncPublisher", "SyncJobs"])
async def test_it_is_refused_and_nothing_is_published(way):
    jobs, publisher = Jobs("orders"), Publisher("orders")
    app = App(components=[jobs], publishers=[publisher])
    events, blocking = SyncApp(app), SyncPublisher(publisher)
    blocking.bind_loop(asyncio.get_running_loop())
    publish = {
        "App": lambda given: app.publish_many("orders", given),
        "Publisher": publisher.publish_many,
        "Jobs": lambda given: jobs.publish_all("orders", given, then="done"),
        "SyncApp": lambda given: asyncio.to_thread(events.publish_many, "orders", given),
        "SyncPublisher": lambda given: asyncio.to_thread(blocking.publish_many, given),
        "SyncJobs": lambda given: asyncio.to_thread(events.jobs.publish_all, "orders", given, then="done"),
    }[way]
    call = f"{'publish_all' if 'Jobs' in way else 'publish_many'} to 'orders'"
    async with TestApp(app) as tb:
        for given, remedy in (
            (Order(1), r"write \[payload\]"),
            (None, "call publish"),
            (stream(), "one message"),
        ):
            with pytest.raises(TypeError, match=f"{call} takes a list .*{remedy}"):
                await publish(given)
        for given in ((1,), {1}, range(1), {"a": 1}.keys(), iter([1]), Models([1])):
            await publish(given)
        for given in ({"id": 1, "item": "tea"}, "ab", b"a", Model(id=1), Pair(1, "tea")):
            with pytest.raises(TypeError, match=rf"{call} takes a list .*not one {type(given).__name__}: .*list\(..\)"):
                await publish(given)
        values = [one.value for one in tb.published("orders")]
    assert values == [1, 1, 0, "a", 1, 1]
