"""Generated handlers on every database and with every kind of access. `programs` has the model."""

import os
from collections import Counter, defaultdict

import pytest

from streamfw import App, SharedCommit
from streamfw.administration import Administration
from streamfw.inbox import Inbox
from tests.helpers import worked_off

from .programs import allowed, generated, run
from .sites import KINDS

SEED = os.environ.get("TEST_SEED", "1")
WAYS = [
    *((site, way) for site in ("postgres", "mysql") for way in ("lease", "rowlock", "shared", "outbox")),
    *(("sqlite", way) for way in ("lease", "shared", "outbox")),
]
CELLS = [(site, way, kind) for site, way in WAYS for kind in KINDS]
SLICE = CELLS[::5] + CELLS[3::10]  # has every way, and every kind on every database


async def check(site, way, kind, count):
    seed = f"{SEED} {site.name} {way} {kind}"
    programs = [generated(seed, n, kind in ("raw", "async session")) for n in range(count)]
    committed, attempts, events, dead = [], {}, [], []

    def noting(message, call_next):
        attempts[int(message.body)] = message.attempt
        return call_next(message)

    def work(n, access):
        return run(programs[n], attempts[n], access, site.slow, committed)

    options = {"attempts": 2, "workers": 2, "middleware": [noting]}
    options |= {"commit": SharedCommit(4, 600)} if way == "shared" else {}
    options |= {"transactional": "db", "middleware": [Inbox("db"), noting]} if way == "outbox" else {}
    async with site.subscriber(kind, work, own_engine=way in ("lease", "outbox"), **options) as (handler, components):
        if way == "outbox":
            brokers = {"default": "memory://", "db": site.with_options()}
            app = App(handler, name="default", brokers=brokers, outbox="db", components=components)

            @app.subscriber("sold")
            async def sold(n: int):
                events.append(n)

            @app.subscriber("orders.dead", group="archive")
            async def buried(n: int):
                dead.append(n)

            async def left():
                prefix = "streamfw." if site.name == "postgresql" else "streamfw_"
                waiting = sum(
                    one.waiting + one.delayed + one.in_work
                    for one in await Administration.of(app.connection()).queues()
                )
                return waiting + site.sql(f"select count(*) from {prefix}message")[0][0]

            async with app.running():
                await app.publish_many("orders", range(count))
                for _ in range(2):  # an event may be between the two brokers
                    await worked_off(left)
        else:
            url = site.with_options(**{"form": "rowlock"} if way == "rowlock" else {})
            await site.handled(App(handler, name="default", broker=url, components=components), range(count))
            events, dead = site.waiting("sold"), site.waiting("orders.dead")

    found, letters = defaultdict(list), Counter(dead)
    for effect, numbers in (("write", site.sales()), ("publish", events), ("after_commit", committed)):
        for number in numbers:
            found[number // 1000].append((effect, number))
    ends = [(letters[n], sorted(found[n])) for n in range(count)]
    wrong = [
        f"{one}\n  left {end}"
        for one, end in zip(programs, ends, strict=True)
        if end not in allowed(one, "session" in kind)
    ]
    assert not wrong, f"{len(wrong)} of {count} with TEST_SEED={SEED}:\n" + "\n".join(sorted(wrong, key=len)[:3])


@pytest.mark.sampled
@pytest.mark.parametrize(("site", "way", "kind"), SLICE, indirect=["site"])
async def test_a_slice(site, way, kind):
    await check(site, way, kind, 12)


@pytest.mark.repetition
@pytest.mark.parametrize(("site", "way", "kind"), CELLS, indirect=["site"])
async def test_two_thousand(site, way, kind):
    await check(site, way, kind, 2000 // len(CELLS) + 1)
