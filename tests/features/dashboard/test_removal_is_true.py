"""What the pages say about the removal of a message is what happens."""

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest

from streamfw import App, Backoff, subscriber
from streamfw.app import fetched_requests
from streamfw.jobs import Jobs
from streamfw.observe.fetched import FetchedRequest
from streamfw.observe.http.server import SingleProcess, serving
from streamfw.observe.message_search import MessageFilter
from tests.helpers import eventually

from .kit import TOKEN, form_of, letters_of, links_of, text_of, visiting

pytestmark = pytest.mark.slow
QUEUE = "name=pay&group=bank"


def bank(url, has_jobs):
    handled = []
    release = asyncio.Event()

    @subscriber("pay", ordered_by="key", workers=4, backoff=Backoff(first=600, max=600))
    async def book(payment: str) -> None:
        if payment == "slow":
            await release.wait()
        if payment == "bad":
            raise ValueError("the ledger is closed")
        handled.append(payment)

    jobs = [Jobs("pay")] if has_jobs else []
    app = App(book, components=jobs, name="bank", broker=url, drain_timeout=0.1)
    app.handled, app.release, app.records = handled, release, next(iter(jobs), None)
    return app


@pytest.fixture
def incident(tmp_path):
    @asynccontextmanager
    async def incident(*payments, with_port=True, has_jobs=False, token=TOKEN):
        url = f"sqlite:///{tmp_path}/bank.db?lease=900"  # no renewal tells the process of a removal
        app = bank(url, has_jobs)
        with serving("127.0.0.1:0", SingleProcess(app, asyncio.get_running_loop()), token) as port:
            processes = [str(port)] if with_port else []
            async with app.running(), visiting(bank(url, has_jobs), processes=processes, interval=0.2) as visitor:
                for number, payment in enumerate(payments):
                    await app.publish("pay", payment, key="anna", message_id=f"id-{number}")
                yield app, visitor

    return incident


async def remove(visitor, id, action="discard"):
    return text_of(await visitor.submit(await visitor.get(f"/message?{QUEUE}&id={id}"), action))


@pytest.mark.sampled
@pytest.mark.parametrize("action", ["discard", "deadletter"])
async def test_a_process_without_a_port_gives_up_the_message(incident, action):
    async with incident("slow", "wrong", "last", with_port=False) as (app, visitor):
        await visitor.sees(f"/waiting?{QUEUE}&id=id-1", "in a process")
        said = await remove(visitor, "id-1", action)
        assert "The message was" in said and "may still run" not in said
        app.release.set()
        await eventually(lambda: "last" in app.handled)
        assert app.handled == ["slow", "last"]
        assert len(await letters_of(app, "pay.dead")) == (action == "deadletter")


async def test_a_removal_that_no_process_confirms_says_so(incident, monkeypatch):
    monkeypatch.setattr("streamfw.observe.request_rows.ANSWER_SECONDS", 0)
    async with incident("slow", "wrong", with_port=False) as (_, visitor):
        await visitor.sees(f"/waiting?{QUEUE}&id=id-1", "in a process")
        assert "It may still run" in await remove(visitor, "id-1")


async def test_a_request_that_has_timed_out_is_not_carried_out(incident, monkeypatch):
    monkeypatch.setattr(fetched_requests, "_CHANGE_TIMEOUT_SECONDS", 0.01)
    async with incident("bad", "next") as (app, visitor):
        await visitor.sees(f"/waiting?{QUEUE}", "retrying")
        request = FetchedRequest("delete", "", "pay", "bank", MessageFilter(message_id="id-0"))
        replies = []
        thread = threading.Thread(target=lambda: replies.append(app._answer_fetched(request)))
        thread.start()
        thread.join()  # blocks the event loop
        assert "is blocked" in replies[0].errors[0]
        assert "ledger is closed" in (await visitor.get(f"/waiting?{QUEUE}")).text and not app.handled


async def test_a_refusal_names_the_port_that_failed(incident):
    async with incident("slow", token="another-token-of-the-app") as (_, visitor):
        await visitor.sees(f"/waiting?{QUEUE}", "in a process")
        path, values = form_of(await visitor.get(f"/message?{QUEUE}&id=id-0"), "discard")
        del values["force"]
        said = text_of(await visitor.post(path, data=values))
        assert "it refuses the token" in said and "Nothing was changed" in said


async def test_the_question_lists_all_messages_with_the_id(incident):
    async with incident("bad") as (app, visitor):
        await app.publish("pay", "refunded", key="bob", message_id="id-0", delay=600)
        await visitor.sees(f"/waiting?{QUEUE}", "retrying")
        question = await visitor.sees(f"/message?{QUEUE}&id=id-0", "these 2 messages", '"bad"', '"refunded"')
        assert "It was there 2 times" in text_of(await visitor.submit(question, "discard"))
        await visitor.sees(f"/waiting?{QUEUE}", "0 messages")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("action", "state", "with_port"),
    [
        ("cancel", "cancelled", True),
        ("cancel", "cancelled", False),
        ("discard", "cancelled", True),
        ("deadletter", "dead", True),
    ],
)
async def test_ending_a_job_frees_its_key(incident, action, state, with_port):
    async with incident("bad", "next", has_jobs=True, with_port=with_port) as (app, visitor):
        await visitor.sees(f"/waiting?{QUEUE}", "retrying")
        question = "/jobs?id=id-0&do=cancel" if action == "cancel" else f"/message?{QUEUE}&id=id-0"
        await visitor.submit(await visitor.get(question), action)
        await eventually(lambda: app.handled == ["next"])
        await visitor.sees(f"/waiting?{QUEUE}", "0 messages")

        async def has_ended():
            return (await app.records.get("id-0")).state == state

        await eventually(has_ended)


async def test_a_removal_in_a_process_ends_the_window_of_a_unique_key(incident):
    async with incident() as (app, visitor):
        first = await app.publish_unique("pay", "bad", key="anna", unique_key="order", window=600)
        await visitor.sees(f"/waiting?{QUEUE}", "retrying")
        await remove(visitor, first.message_id)
        await app.publish_unique("pay", "again", key="anna", unique_key="order", window=600)
        await eventually(lambda: app.handled == ["again"])


async def test_back_leads_to_the_search(incident):
    async with incident("bad", "next") as (_, visitor):
        page = await visitor.sees(f"/waiting?{QUEUE}&q=next", "Found 1 message")
        done = await visitor.submit(await visitor.get(links_of(page, "Delete…")[0]), "discard")
        assert "/waiting?q=next&page=1" in links_of(done, "Back")[0]
