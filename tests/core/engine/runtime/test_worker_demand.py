"""A late queue gets the advice to raise ``workers=`` only where that helps."""

import asyncio
import itertools
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest

from streamfw import App, Batch, DeadLetter, Limit, subscriber
from streamfw.administration.depths import Depth
from streamfw.administration.findings import finding_of
from streamfw.app import snapshot
from streamfw.engine.runtime import worker_demand
from streamfw.observe.diagnosis import Diagnosis, diagnose_group
from streamfw.util import cpu_demand
from tests.virtual_time import in_virtual_time, now

LATE = Depth(broker="memory://", name="orders", group="shop", waiting=500, oldest=90.0, consumers=1, dead_letters=False)
BUSY = Diagnosis("busy", "all workers are busy (1)", too_few_workers=1)


@pytest.fixture(autouse=True)
def cpu(monkeypatch):
    """The CPU time of the process, which only a handler of the test advances."""
    used = SimpleNamespace(seconds=0.0)
    monkeypatch.setattr(worker_demand, "demanded_cpu_seconds", lambda: used.seconds)
    return used


def advice_of(*diagnoses, queue=LATE):
    finding = finding_of(queue, diagnose_group(queue, process_diagnoses=diagnoses), lambda *words: "")
    return "" if finding is None else finding.reason


async def advice_over_time(function, key_of=None, **options):
    """Return the advice at several moments of a backlog."""
    app = App(
        subscriber("orders", **options)(partial(function)),
        name="shop",
        broker="memory://",
        watchdog=None,
        drain_timeout=0.1,
    )
    (built,) = app.build().subscribers
    make_plan = built.make_plan
    built.make_plan = lambda source: msgspec.structs.replace(make_plan(source), clock=now)
    texts = []
    async with app.running():
        await app.publish_many("orders", range(400), key_of=key_of)
        await asyncio.sleep(8)
        for _ in range(4):
            await asyncio.sleep(0.13)
            texts.append(advice_of(app.snapshot().subscribers[0].diagnosis))
    return texts


async def wait(number: int):
    await asyncio.sleep(0.21)


async def wait_for_seconds(number: int):
    await asyncio.sleep(2.3)


async def wait_for_batch(numbers: list[int]):
    await asyncio.sleep(2.3)


@pytest.mark.parametrize(
    ("handler", "options"),
    [
        (wait, {}),
        (wait, {"workers": 3}),
        (wait, {"prefetch": 1}),
        (wait_for_seconds, {}),
        (wait_for_batch, {"batch": Batch(20)}),
        (wait, {"ordered_by": "key", "key_of": str}),
        (wait, {"ordered_by": "key"}),
        (wait, {"limit": Limit(100, per=1)}),
        (wait, {"limit": Limit(8, each_process=True)}),
    ],
)
@in_virtual_time
async def test_workers_that_wait_are_named(handler, options):
    for text in await advice_over_time(handler, **options):
        assert f"workers={options.get('workers', 1)} in each process. Raise workers=" in text


@pytest.mark.parametrize(
    "options",
    [
        {"ordered_by": "key", "key_of": lambda number: "one"},
        {"ordered_by": "key", "key_of": lambda number: number % 2, "workers": 2},
        {"limit": Limit(1, by="key"), "key_of": lambda number: "one"},
        {"limit": Limit(1)},
        {"limit": Limit(1, each_process=True)},
        {"limit": Limit(4, per=1)},
    ],
)
@in_virtual_time
async def test_an_order_or_a_limit_is_not_blamed_on_the_workers(options):
    assert "workers=" not in "".join(await advice_over_time(wait, **options))


@in_virtual_time
async def test_idle_workers_get_no_such_advice():
    assert "workers=" not in "".join(await advice_over_time(wait, workers=4, prefetch=2))


@in_virtual_time
async def test_a_handler_that_computes_gets_no_such_advice(cpu):
    async def compute(number: int):
        cpu.seconds += 0.18
        await asyncio.sleep(0.21)

    assert "workers=" not in "".join(await advice_over_time(compute))


@in_virtual_time
async def test_a_failing_handler_gets_no_such_advice():
    async def fail_often(number: int):
        await asyncio.sleep(0.21)
        return DeadLetter("no stock") if number % 2 else None

    assert "workers=" not in "".join(await advice_over_time(fail_often))


@pytest.mark.parametrize("successes", [0, 15])
@in_virtual_time
async def test_a_stuck_handler_gets_no_such_advice(successes):
    calls = itertools.count()

    async def hang(number: int):
        await asyncio.sleep(0.21 if next(calls) < successes else 3600)

    assert "workers=" not in "".join(await advice_over_time(hang))


def test_every_process_that_works_must_need_more_workers():
    assert "workers=1" in advice_of(BUSY, BUSY, Diagnosis("standby", "another process has the messages"))
    assert "workers=" not in advice_of(BUSY, Diagnosis("busy", "all workers are busy (1)"))
    assert "workers=" not in advice_of(BUSY, Diagnosis("limited", "1 message waiting for a limit"))


@pytest.mark.parametrize("change", [{"paused": True}, {"oldest": 1.0}, {"crashes": 2, "crashed": "m1"}])
def test_only_a_late_queue_without_another_problem_gets_the_advice(change):
    assert "workers=" not in advice_of(BUSY, queue=msgspec.structs.replace(LATE, **change))


@pytest.mark.parametrize(("statistics", "seconds"), [("1000000000 3000000000 7\n", 4.0), ("", 1.0), (None, 1.0)])
def test_the_wait_for_a_core_counts_as_cpu_time(statistics, seconds, tmp_path, monkeypatch):
    if statistics is not None:
        (tmp_path / "schedstat").write_text(statistics)
    monkeypatch.setattr(cpu_demand, "_SCHEDULER_STATISTICS", tmp_path / "schedstat")
    monkeypatch.setattr(cpu_demand, "time", SimpleNamespace(process_time=lambda: 1.0))
    assert cpu_demand.demanded_cpu_seconds() == seconds


@pytest.mark.parametrize("scheme", ["postgres", "mysql"])
@pytest.mark.parametrize(
    ("transactional", "pool_size", "is_full"), [(True, 5, True), (True, 6, False), (False, 3, False)]
)
def test_the_pool_is_full_if_transactional_workers_take_all_of_it(scheme, transactional, pool_size, is_full):
    built = App(
        subscriber("orders", workers=2, transactional=transactional)(partial(wait)),
        subscriber("bills", workers=3, transactional=True)(partial(wait)),
        name="shop",
        broker=f"{scheme}://user@127.0.0.1:1/shop?pool_size={pool_size}",
    ).build()
    assert snapshot._is_pool_full(built.subscribers[0], built) is is_full


@in_virtual_time
async def test_a_full_pool_is_named_beside_the_workers(monkeypatch):
    assert "pool_size" not in "".join(await advice_over_time(wait))
    monkeypatch.setattr(snapshot, "_is_pool_full", lambda subscriber, built: True)
    for text in await advice_over_time(wait):
        assert "Raise workers= and the database's pool_size to handle" in text
