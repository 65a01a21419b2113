"""The pages, ``status`` and ``peek`` agree about the messages that are stuck in a process, or scheduled."""

import asyncio
import json
import re

import pytest

from streamfw import App, Backoff, subscriber
from streamfw.administration.error_groups import group_by_error
from streamfw.engine.runtime import pump_diagnosis
from streamfw.message import ERROR, ERROR_PLACE, Headers, Message
from streamfw.observe.diagnosis import Diagnosis, most_severe
from streamfw.observe.messages import search_messages
from tests.core.kept_broker import runner
from tests.helpers import eventually

from .kit import visiting

QUEUE = "name=pay&group=bank"


@subscriber("pay", ordered_by="key", workers=4, backoff=Backoff(first=600, max=600))
async def book(payment: str) -> None:
    if payment == "hang":
        await asyncio.Event().wait()
    raise ValueError("the ledger is closed")


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/bank.db?lease=900"


@pytest.fixture
async def app(url):
    """One message runs, one waits for its retry, and one waits behind each."""
    async with App(book, name="bank", broker=url, drain_timeout=0.1).running() as app:
        for key, payment in [("anna", "hang"), ("bob", "bad"), ("anna", "second"), ("bob", "second")]:
            await app.publish("pay", payment, key=key)
        await eventually(lambda: app.snapshot().subscribers[0].retries)
        await eventually(lambda: app.snapshot().subscribers[0].gauges["unstarted"] == 2)
        yield app


async def test_a_retry_does_not_hide_a_hanging_handler(app, monkeypatch):
    monkeypatch.setattr(pump_diagnosis, "SLOW_HANDLER_SECONDS", 0)
    diagnosis = app.snapshot().subscribers[0].diagnosis
    assert diagnosis.state == "held" and "'bob'" in diagnosis.reason
    assert "key 'anna' waits for it; timeout= frees the key" in diagnosis.reason


def test_a_retry_does_not_hide_a_hanging_handler_of_another_process():
    slow = Diagnosis("working", "1 of 4 workers are busy; a handler has run for 9 min: message a", slow=True)
    worst = most_severe([slow, Diagnosis("held", "key 'bob' waits")])
    assert worst.reason == "key 'bob' waits; a handler has run for 9 min: message a"


@pytest.mark.slow
async def test_each_message_is_counted_once(app, url):
    async def status_agrees():
        _, out, _ = await asyncio.to_thread(runner(), "status", "--broker", url)
        return re.search(r"pay +bank +2 +1 +1 ", out)

    await eventually(status_agrees)
    async with visiting(app, interval=0.2) as visitor:

        async def overview_agrees():
            page = await visitor.get("/")
            return re.search(r'"Waiting"><b>2<.*?"n wide">1</td>\s*<td class="n wide">1<', page.text, re.S)

        await eventually(overview_agrees)


async def test_peek_lists_fetched_messages(app, url):
    _, out, _ = await asyncio.to_thread(runner(), "peek", "pay", "--broker", url, "--json")
    assert len(json.loads(out)) == 4


@pytest.mark.slow
@pytest.mark.parametrize("broker", ["sqlite", "own_redis"])
async def test_a_scheduled_message_is_found(broker, url, request):
    brokers = {"broker": url}
    if broker != "sqlite":  # the store keeps the delayed unique messages of this broker
        brokers = {"brokers": {"default": request.getfixturevalue(broker).url, "db": url}, "store": "db"}
    async with App(book, name="bank", **brokers).running() as app, visiting(app, interval=0.2) as visitor:
        await app.publish_unique("pay", "later", unique_key="once", delay=630)
        await visitor.sees(f"/waiting?{QUEUE}&q=later", "Found 1 message", "scheduled", "in 10 min")


@pytest.mark.parametrize(
    ("error", "causes"),
    [
        ("RuntimeError: upstream failed with {}", 2),
        ("RuntimeError: carrier said {}", 2),
        ("ClientError: An error occurred ({}) when calling PutObject", 2),
        ("ValueError: unknown postal code {}", 1),
    ],
)
def test_statuses_are_causes(error, causes):
    headers = [((ERROR, error.format(status).encode()), (ERROR_PLACE, b"shop.py:1")) for status in (503, 422)]
    letters = [Message(name="pay.dead", body=b"", message_id="a", raw_headers=Headers(pairs)) for pairs in headers]
    assert len(group_by_error(letters)) == causes


@pytest.mark.parametrize("text", ["müller", "MÜLLER", "r 😀"])
def test_a_search_finds_escaped_letters_in_both_cases(text):
    message = Message(name="pay", body=json.dumps("MÜLLER 😀").encode(), message_id="a")
    assert search_messages([message], text) == [message]
