"""`cancel` and `reschedule` with ``using=`` take effect with the commit, and so does the record of the job."""

import pytest

from streamfw import App, current_transaction, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.orm.sqlalchemy import Sessions
from streamfw.unit_of_work import after_commit
from tests.helpers import eventually

from .layered import done, maker_of
from .sites import _finished

CALLERS = ["handler", "def handler", "joined session", "def joined session", "request"]
CELLS = [
    *(
        (site, way, caller)
        for site in ("sqlite", "postgres", "mysql")
        for way in ("broker", "store")
        for caller in CALLERS
    ),
    *(("sqlite", "memory", caller) for caller in CALLERS[:-1]),
]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.cases("slow", caller=["def handler", "def joined session"])
@pytest.mark.parametrize(("site", "way", "caller"), CELLS, indirect=["site"])
async def test_only_a_commit_changes_the_deadlines(site, way, caller):
    answers, due, ended = [], [], []
    jobs = Jobs("deadlines")
    blocking = caller.startswith("def")

    async def change(commits, through):
        session = maker()
        using = current_transaction() if "handler" in caller else session
        for _ in range(2):
            answers.append(await done(through.cancel("deadlines", unique_key=f"key {commits}", using=using)))
        answers.append(await done(through.cancel("deadlines", message_id=f"id {commits}", using=using)))
        answers.append(await done(through.reschedule("deadlines", 0, unique_key=f"moved {commits}", using=using)))
        await done(session.commit() if commits else session.rollback())
        if "handler" in caller and not commits:
            raise LookupError

    async def in_loop(commits: bool):
        await change(commits, app)

    def in_thread(commits: bool):
        _finished(change(commits, SyncApp(app)))

    async def noting(message, call_next):
        await after_commit(lambda: ended.append(True), lambda: ended.append(False))
        return await call_next(message)

    @subscriber("deadlines")
    async def time_out(name: str):
        due.append(name)

    handler = in_thread if blocking else in_loop
    subscriber("orders", transactional=True, attempts=1, middleware=[noting])(handler)
    places = {
        "broker": {"broker": site.with_options()},
        "store": {"brokers": {"default": "memory://", "db": site.with_options()}, "store": "db"},
        "memory": {"broker": "memory://"},
    }
    async with maker_of(site, blocking) as maker:
        app = App(handler, time_out, name="default", components=[Sessions(maker, join=True), jobs], **places[way])
        async with app.running():
            names = [f"{kind} {commits}" for commits in (False, True) for kind in ("key", "id", "moved")]
            for name in names:
                await app.publish_unique("deadlines", name, name, message_id=name, delay=3600)
            for commits in (False, True):
                await (change(commits, app) if caller == "request" else app.publish("orders", commits))
            await eventually(lambda: caller == "request" or len(ended) == 2)
            assert answers == [True, False, True, True] * 2
            await jobs.result("moved True", bytes)
            states = [(await jobs.get(name)).state for name in names]
            assert states == ["waiting"] * 3 + ["cancelled", "cancelled", "done"]
            assert [await app.cancel("deadlines", message_id=name) for name in names[:5]] == [True] * 3 + [False] * 2
    assert due == ["moved True"]
