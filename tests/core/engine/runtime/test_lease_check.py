"""A message that is lost between its worker and its handler begins nothing, and comes again as its first attempt."""

import asyncio
import threading
import time
from contextlib import suppress

import pytest
from fast_depends import Depends

from streamfw import App, Batch, Message, SharedCommit
from streamfw.engine.runtime.lease_check import Refused
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw_sqlite import SqliteBroker
from tests.helpers import eventually, pumps_of


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr("streamfw_sqlite.connection.POLL", 0.05)


class Shop:
    """An app on SQLite. `calls` has the attempt of each message that reached a handler, and whether it was lost."""

    def __init__(self, directory, lease=600, **options):
        broker = SqliteBroker(f"sqlite:///{directory}/shop.db?synchronous=normal", lease=lease)
        self.app = App(name="shop", brokers={"default": broker}, watchdog=None, **options)
        self.calls, self.losses = [], 0

    def note(self, *messages):
        self.calls += [(message.attempt, message.lost) for message in messages]

    def lose_once(self, *messages):
        """Lose these messages, or all."""
        if not self.losses:
            self.losses += 1
            source = pumps_of(self.app)[0].source
            source.drop_lost(source.in_flight.lose(list(messages or source.in_flight.rows.values())))

    def subscribe(self, thread=False, **options):
        async def one(message: Message) -> None:
            self.note(message)

        def in_thread(message: Message) -> None:
            self.note(message)

        async def many(messages: list[Message]) -> None:
            self.note(*messages)

        self.app.subscriber("orders", **options)(many if "batch" in options else in_thread if thread else one)

    async def run(self, count=2):
        async with self.app.running():
            await self.app.publish_many("orders", range(count))
            await eventually(lambda: pumps_of(self.app)[0].counters.acked == count)


SHAPES = {
    "plain": {},
    "thread": {"thread": True},
    "own task": {"task_per_message": True},
    "batch": {"batch": Batch(2)},
    "transaction": {"transactional": True},
    "shared commit": {"transactional": True, "commit": SharedCommit()},
    "inbox": {"middleware": [Inbox()]},
    "claiming inbox with a batch": {"middleware": [Inbox(mode="claim")], "batch": Batch(2)},
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_middleware_cannot_make_a_success_of_a_lost_message(tmp_path, shape):
    shop = Shop(tmp_path)

    async def careless(message, call_next):
        call = call_next(message)
        shop.lose_once()
        with suppress(BaseException):
            return await call

    options = SHAPES[shape]
    shop.subscribe(**options | {"middleware": [*options.get("middleware", ()), careless]})
    await shop.run()
    assert shop.calls == [(1, False)] * 2


@pytest.mark.parametrize("thread", [False, pytest.param(True, marks=pytest.mark.repetition)])
async def test_the_clock_tells_of_the_loss_before_any_timer(tmp_path, thread):
    shop, blocks = Shop(tmp_path, lease=1), [1.4]

    async def blocking(message, call_next):
        if blocks:
            time.sleep(blocks.pop())  # noqa: ASYNC251, as a suspended process
        return await call_next(message)

    shop.subscribe(middleware=[blocking], thread=thread)
    await shop.run(1)
    assert shop.calls == [(1, False)]


async def test_middleware_cannot_call_the_handler_again_after_the_loss(tmp_path):
    shop, caught = Shop(tmp_path), []

    async def again(message, call_next):
        await call_next(message)
        shop.lose_once()
        try:
            return await call_next(message)
        except Exception as error:
            caught.append(error)

    shop.subscribe(middleware=[again])
    async with shop.app.running():
        await shop.app.publish("orders", 1)
        await eventually(lambda: pumps_of(shop.app)[0].counters.lost)
    assert (shop.calls, caught) == ([(1, False)], [])


async def test_providers_clean_up_as_after_a_failure(tmp_path):
    shop, ends = Shop(tmp_path), []

    async def provider():
        shop.lose_once()
        try:
            yield 1
        except Refused:
            ends.append("rollback")
            raise
        ends.append("commit")

    @shop.app.subscriber("orders")
    async def handle(message: Message, _: int = Depends(provider)) -> None:
        shop.note(message)

    await shop.run(1)
    assert (shop.calls, ends) == ([(1, False)], ["rollback", "commit"])


async def test_a_message_that_is_lost_while_it_waits_for_a_thread_does_not_begin(tmp_path):
    shop, occupied, free = Shop(tmp_path, threads=1), threading.Event(), threading.Event()
    shop.subscribe(thread=True, workers=1)

    @shop.app.subscriber("others", workers=1)
    def occupy(number: int) -> None:
        occupied.set()
        free.wait()

    async with shop.app.running():
        try:
            await shop.app.publish("others", 1)
            await eventually(occupied.is_set)
            await shop.app.publish("orders", 1)
            await eventually(pumps_of(shop.app)[0].control.not_yet_begun)
            shop.lose_once()
        finally:
            free.set()
        await eventually(lambda: shop.calls)
    assert shop.calls == [(1, False)]


async def test_a_job_has_no_record_of_the_refusal(tmp_path):
    jobs = Jobs("orders")
    shop = Shop(tmp_path, components=[jobs])

    async def careless(message, call_next):
        shop.lose_once()
        with suppress(BaseException):
            await call_next(message)

    shop.subscribe(middleware=[careless])
    async with shop.app.running():
        await shop.app.publish("orders", 1, message_id="tea")
        await eventually(lambda: pumps_of(shop.app)[0].counters.acked)
        job = await jobs.get("tea")
    assert (job.state, job.attempt, shop.calls) == ("done", 1, [(1, False)])


async def test_nothing_begins_while_the_source_is_in_doubt(tmp_path):
    shop, passes = Shop(tmp_path), []

    async def doubting(message, call_next):
        passes.append(message)
        if len(passes) == 1:
            control = pumps_of(shop.app)[0].control
            control.hold()
            control.cancel_ordered(lambda _: True)
            asyncio.get_running_loop().call_later(0.01, control.release)
        return await call_next(message)

    shop.subscribe(middleware=[doubting])
    await shop.run(1)
    assert (len(passes), shop.calls) == (2, [(1, False)])


def leave_a_mark(path: str) -> None:
    with open(path, "a") as file:
        file.write("x")


@pytest.mark.slow
async def test_a_child_process_gets_no_lost_message_and_stays_free(tmp_path):
    shop = Shop(tmp_path)

    async def losing(message, call_next):
        shop.lose_once()
        return await call_next(message)

    shop.app.subscriber("orders", run_in="process", workers=1, middleware=[losing])(leave_a_mark)
    async with shop.app.running():
        await shop.app.publish("orders", str(tmp_path / "marks"))
        await eventually(lambda: pumps_of(shop.app)[0].counters.acked)
        assert pumps_of(shop.app)[0].counters.lost == 1
    assert (tmp_path / "marks").read_text() == "x"
