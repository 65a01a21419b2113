"""Pausing or resuming a group changes no other group, and not the same group at another queue or broker."""

import asyncio
import sys
from types import SimpleNamespace

import pytest

from streamfw import App, subscriber
from streamfw.administration import Administration
from streamfw.contracts.store.pauses import GroupPause, PauseStore
from tests.core.kept_broker import runner
from tests.features.dashboard.kit import visiting
from tests.features.rows.leased_kit import table_in
from tests.helpers import eventually

CHOSEN = ("orders", "shop")
OTHERS = {("orders", "audit"), ("refunds", "shop")}


@pytest.fixture
async def db(request, migrated, monkeypatch):
    monkeypatch.setattr("streamfw.administration.pausing.PAUSE_POLL_SECONDS", 0.01)
    async with table_in(request.param, request) as table:
        yield table.db


def handler_of(name, group):
    async def handle(number: int) -> None: ...

    return subscriber(name, group=group)(handle)


def paused_in(app):
    paused = [each.subscription for each in app.snapshot().subscribers if each.paused]
    return {(subscription.name, subscription.group) for subscription in paused}


async def run(*words):
    code, _, error = await asyncio.to_thread(runner(), *words)
    assert code == 0, error


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("db", "resume", "option"),
    [
        ("sqlite", "resume", "--app"),
        ("sqlite", "resume", "--broker"),
        ("mysql", "resume", "--broker"),
        ("postgres", "resume", "--broker"),
        ("postgres", "postgres resume", "--broker"),
    ],
    indirect=["db"],
)
async def test_a_command_changes_only_its_group(db, resume, option, monkeypatch):
    def new_app():
        return App(*(handler_of(*each) for each in (CHOSEN, *OTHERS)), broker=db.url)

    async def change(command, name, group):
        monkeypatch.setitem(sys.modules, "scoped_shop", SimpleNamespace(app=new_app()))
        await run(*command.split(), name, "--group", group, option, "scoped_shop:app" if option == "--app" else db.url)

    async def assert_paused(expected):
        async with new_app().running() as app:  # it reads the pauses before it starts
            assert paused_in(app) == expected
            if db.name == "postgres":  # there, the server also stops the claims
                queues = await Administration.of(app.connection()).queues([])
                assert {(queue.name, queue.group) for queue in queues if queue.paused} == expected

    await assert_paused(set())
    await change("pause", *CHOSEN)
    await assert_paused({CHOSEN})

    for other in OTHERS:
        await change("pause", *other)
    await change(resume, *CHOSEN)
    await assert_paused(OTHERS)


@pytest.mark.parametrize(
    ("db", "resume"),
    [("sqlite", "resume"), ("mysql", "resume"), ("postgres", "resume"), ("postgres", "postgres resume")],
    indirect=["db"],
)
async def test_a_store_keeps_the_pauses_of_brokers_apart(db, resume):
    first = GroupPause(*CHOSEN, "events", "memory://first")
    others = {GroupPause(*CHOSEN, "events", "memory://second"), GroupPause(*CHOSEN, "legacy", "memory://first")}
    async with db.running(handler_of(*CHOSEN)) as app:
        store = app.connection()
        for pause in (GroupPause(*CHOSEN), first, *others):
            await PauseStore.of(store).add_pause(pause)
        await PauseStore.of(store).remove_pause(first)
        await run(*resume.split(), "orders", "--broker", db.url)
        assert set(await PauseStore.of(store).pauses()) == others


@pytest.mark.parametrize("db", ["sqlite"], indirect=True)
async def test_a_button_resumes_only_its_group_in_a_running_app(db):
    groups = {CHOSEN, *OTHERS}
    others = [handler_of(*each) for each in OTHERS]
    async with db.running(*others, handler_of(*CHOSEN)) as app, visiting(app) as visitor:
        for each in groups:
            await PauseStore.of(app.connection()).add_pause(GroupPause(*each))
        await eventually(lambda: paused_in(app) == groups)

        await visitor.sign_in()
        await visitor.submit(await visitor.sees("/queue?name=orders&group=shop", "Resume"), "resume")
        await eventually(lambda: CHOSEN not in paused_in(app))
        await app.resume(others[0])  # its stored pause still holds
        assert paused_in(app) == OTHERS
        assert set(await PauseStore.of(app.connection()).pauses()) == {GroupPause(*each) for each in OTHERS}


async def test_an_app_changes_only_the_given_subscriber():
    chosen = handler_of(*CHOSEN)
    others = [handler_of(*each) for each in OTHERS]
    async with App(chosen, *others, broker="memory://").running() as app:
        await app.pause(chosen)
        assert paused_in(app) == {CHOSEN}

        for other in others:
            await app.pause(other)
        await app.resume(chosen)
        assert paused_in(app) == OTHERS
