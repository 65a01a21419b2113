"""The dashboard, the commands' filters and the log name Django's tasks, which they know only by their messages."""

import logging

import pytest

from streamfw import App, DeadLetter, subscriber
from streamfw.memory import MemoryBroker
from streamfw.observe.messages import search_messages
from streamfw.util.task_names import task_name_in
from tests.features.jobs.kit import Detailed, reaches
from tests.helpers import eventually

from .kit import letters_of, links_of, text_of, visiting

QUEUE = "tasks.default.default"


async def test_jobs_letters_and_the_log_name_the_task(caplog):
    @subscriber(QUEUE, on_error={ValueError: DeadLetter})
    async def run(body: bytes) -> None:
        logging.getLogger("shop").warning("it begins")
        raise ValueError("no paper")

    async def has_letters():
        return len(await letters_of(app, f"{QUEUE}.dead")) == 3

    jobs, ids = Detailed(QUEUE), []
    async with App(run, broker=MemoryBroker(), components=[jobs]).running() as app, visiting(app) as visitor:
        for task in ("shop.send", "shop.send_all", "<b>shop"):
            ids.append(await app.publish(QUEUE, {"task": task, "args": ["ann"], "kwargs": {"copies": 2}}))
            await reaches(jobs, ids[-1], "dead")
        await eventually(has_letters)
        page = await visitor.get("/jobs")
        assert "<b>shop" in text_of(page)
        assert "<b>shop" not in page.text
        text = text_of(await visitor.get("/jobs", params={"name": "shop.send"}))
        assert f'shop.send {ids[0]} dead "ann", copies=2' in text
        assert "dead 1" in text
        assert ids[1] not in text
        assert "task shop.send_all" in text_of(await visitor.get("/jobs", params={"id": ids[1]}))
        page = await visitor.get("/letters", params={"name": f"{QUEUE}.dead"})
        text = text_of(await visitor.get(links_of(page, "shop.send<")[0]))
        assert [id in text for id in ids] == [True, False, False]
        assert search_messages(await letters_of(app, f"{QUEUE}.dead"), "task:shop") == []
    assert [one.task for one in caplog.records if one.name == "shop"] == ["shop.send", "shop.send_all", "<b>shop"]


@pytest.mark.parametrize(
    ("name", "body"),
    [
        ("orders", b'{"task":"a","args":[]}'),
        ("tasks.mine", b'{"task":"a","args":[]}'),
        (QUEUE, b'{"task":"a"}'),
        (QUEUE, b'{"task":"\xff","args":[]}'),
        (QUEUE, b'{"task":"\\","args":[]}'),
        (QUEUE, None),
    ],
)
def test_other_messages_have_no_task(name, body):
    assert task_name_in(name, body) is None
