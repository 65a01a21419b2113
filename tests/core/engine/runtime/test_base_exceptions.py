"""An error that is no `Exception` fails its message like any other, unless it asks for the end of the program."""

import asyncio
from contextlib import nullcontext

import pytest

from streamfw import App, Batch, Drop, Router, SharedCommit, subscriber
from streamfw.testing import TestApp
from streamfw.unit_of_work import after_commit


class Abort(BaseException):
    pass


ERRORS = {
    1: BaseException,
    2: Abort,
    3: GeneratorExit,
    4: lambda: BaseExceptionGroup("several", [Abort(), ValueError()]),
}


def blocking(n: int) -> None:
    if n in ERRORS:
        raise ERRORS[n]()


async def awaited(n: int) -> None:
    await asyncio.sleep(0)
    blocking(n)


async def of_batch(numbers: list[int]) -> None:
    await awaited(*numbers)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handler", "options"),
    [
        (awaited, {}),
        (blocking, {}),
        (blocking, {"run_in": "process"}),
        (of_batch, {"batch": Batch(1)}),
        (awaited, {"transactional": True}),
        (awaited, {"transactional": True, "commit": SharedCommit(10, within=60)}),
    ],
    ids=["loop", "thread", "process", "batch", "transaction", "shared"],
)
async def test_it_fails_only_its_message(handler, options, tmp_path) -> None:
    router = Router()
    router.subscriber("orders", attempts=1, on_error={Abort: Drop}, **options)(handler)
    app = App(router, name="default", broker=f"sqlite:///{tmp_path}/queues.db")
    async with TestApp(app, live=True, raise_errors=False, timeout=60) as tb:
        await app.publish_many("orders", [3, 0, 1, 2, 4, 5])
        await tb.settle()
        ends = {int(one.message.body): one.outcome for one in tb.received(handler) if one.outcome is not None}
    assert {n: getattr(end, "error_type", type(end).__name__) for n, end in ends.items()} == {
        0: "Ack",
        1: "BaseException",
        2: "Drop",
        3: "GeneratorExit",
        4: "BaseExceptionGroup",
        5: "Ack",
    }


@pytest.mark.parametrize(("error", "raise_errors"), [(Abort, True), (pytest.fail.Exception, False)])
async def test_it_reaches_the_test(error, raise_errors) -> None:
    @subscriber("orders")
    async def ship(n: int) -> None:
        raise error("from the handler")

    with pytest.raises(error, match="from the handler"):  # noqa: PT012
        async with TestApp(App(ship), raise_errors=raise_errors) as tb:
            await tb.publish("orders", 1)
            await tb.settle()


async def test_one_of_a_step_does_not_undo_the_commit() -> None:
    steps = []

    @subscriber("orders", transactional=True)
    async def ship(n: int) -> None:
        await after_commit(lambda: blocking(n))
        await after_commit(lambda: steps.append(n))

    async with TestApp(App(ship), transaction=nullcontext) as tb:
        await tb.publish("orders", 2)
        await tb.settle()
        tb.assert_acked(ship)
    assert steps == [2]
