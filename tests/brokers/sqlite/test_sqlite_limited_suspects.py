"""Messages from before a crash that wait for the rate of their key, or run for long."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from streamfw import App, Limit, Message
from streamfw.brokerkit import suspects
from tests.helpers import eventually, pumps_of


async def test_a_suspect_that_waits_for_a_rate_stops_nobody(tmp_path, monkeypatch):
    monkeypatch.setattr(suspects, "ISOLATION_SECONDS", 3600.0)
    brokers, keys = {"default": f"sqlite:///{tmp_path}/queues.db"}, []
    async with App(brokers=brokers).running() as publisher:
        for key in ("hot", "hot", "hot", "other"):
            await publisher.publish("orders", 1, key=key)
    with closing(sqlite3.connect(tmp_path / "queues.db", isolation_level=None)) as file:
        file.execute("update streamfw_message set recovered = 2, attempts = 2 where message_key = 'hot'")
        app = App(name="default", brokers=brokers)

        @app.subscriber("orders", limit=Limit(1, per=3600, by="key", each_process=True))
        async def handle(message: Message) -> None:
            keys.append(message.key)

        async with app.running():
            await eventually(lambda: "other" in keys)
            marks = file.execute("select recovered from streamfw_message where message_key = 'hot'").fetchall()
    assert keys == ["hot", "other"]
    assert marks == [(suspects.SURVIVED + 2,)] * 2, "another's crash must not condemn them"


async def suspected(path, *numbers, recovered=2, attempts=2):
    """Return the brokers of an app whose jobs have been through crashes."""
    brokers = {"default": f"sqlite:///{path}"}
    async with App(brokers=brokers).running() as publisher:
        await publisher.publish_many("jobs", numbers)
    with closing(sqlite3.connect(path, isolation_level=None)) as file:
        file.execute("update streamfw_message set recovered = ?, attempts = ?", [recovered, attempts])
    return brokers


def is_blamed(path):
    """Return whether a crash now would make a dead letter of the only job."""
    with closing(sqlite3.connect(path)) as file:
        ((recovered, attempts),) = file.execute("select recovered, attempts from streamfw_message").fetchall()
    return suspects.is_condemned(recovered + 1, attempts + 1, 3)


async def test_a_subscriber_that_waits_for_a_suspect_names_it(tmp_path, monkeypatch):
    monkeypatch.setattr(suspects, "ISOLATION_SECONDS", 3600.0)
    app, begun, go_on = App(name="default", brokers=await suspected(tmp_path / "queues.db", 1)), [], asyncio.Event()

    @app.subscriber("jobs")
    async def job(message: Message) -> None:
        begun.append(message.message_id)
        await go_on.wait()

    @app.subscriber("mails")
    async def mail(number: int) -> None: ...

    async with app.running():
        await eventually(lambda: begun)
        health = app.health()
        go_on.set()
        await eventually(lambda: {one.state for one in app.health().states.values()} == {"idle"})
    (waiting,) = [one for name, one in health.states.items() if "mail" in name]
    assert waiting.state == "blocked" and f"message {begun[0]} of 'jobs' may have killed" in waiting.reason
    assert health.ok, "a restart by a probe would be blamed on the suspect"


async def test_long_suspects_stop_the_others_only_once(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(suspects, "ISOLATION_SECONDS", 0.2)
    app, begun, go_on = (
        App(name="default", brokers=await suspected(tmp_path / "queues.db", 1, 2, 3, 4)),
        [],
        asyncio.Event(),
    )

    @app.subscriber("jobs", workers=4)
    async def job(number: int) -> None:
        begun.append(number)
        monkeypatch.setattr(suspects, "ISOLATION_SECONDS", 3600.0)
        await go_on.wait()

    async with app.running():
        try:
            await eventually(lambda: len(begun) == 4)
        finally:
            go_on.set()
    assert caplog.text.count("handled apart") == 1


@pytest.mark.parametrize(("crashes", "blamed"), [(5, False), (6, True)])
async def test_a_killer_that_can_never_be_alone_is_blamed_in_the_end(tmp_path, monkeypatch, crashes, blamed):
    monkeypatch.setattr(suspects, "ISOLATION_SECONDS", 0.05)
    path, go_on, verdicts = tmp_path / "queues.db", asyncio.Event(), []
    brokers = await suspected(path, 1, recovered=crashes, attempts=crashes)
    app, begun = App(name="default", brokers=brokers | {"beside": "memory://"}), asyncio.Event()

    @app.subscriber("streams", broker="beside")
    async def endless(number: int) -> None:
        begun.set()
        await go_on.wait()

    @app.subscriber("jobs", attempts=3)
    async def job(number: int) -> None:
        verdicts.append(is_blamed(path))

    await app.pause(job)
    async with app.running():
        await app.publish("streams", 1, broker="beside")
        await begun.wait()
        await app.resume(job)
        await eventually(lambda: verdicts)
        go_on.set()
    assert verdicts == [blamed]


@pytest.mark.parametrize(("crashes", "blamed"), [(8, False), (9, True)])
async def test_a_suspect_that_never_ends_lets_the_others_continue(tmp_path, monkeypatch, crashes, blamed):
    monkeypatch.setattr(suspects, "LONG_ISOLATION_SECONDS", 0.05)
    path, begun, go_on, verdicts = tmp_path / "queues.db", asyncio.Event(), asyncio.Event(), []
    brokers = await suspected(path, 1, recovered=suspects.SURVIVED + crashes, attempts=crashes)
    app = App(name="default", brokers=brokers | {"beside": "memory://"})

    @app.subscriber("mails", broker="beside")
    async def mail(number: int) -> None:
        verdicts.append(is_blamed(path))

    @app.subscriber("jobs", attempts=3)
    async def job(number: int) -> None:
        begun.set()
        await go_on.wait()

    async with app.running():
        await begun.wait()
        await app.publish("mails", 1, broker="beside")
        try:
            await eventually(lambda: verdicts)
        finally:
            go_on.set()
    assert verdicts == [blamed]


async def test_a_claim_that_hangs_keeps_no_suspect_of_another_subscriber_waiting(tmp_path, monkeypatch):
    monkeypatch.setattr("streamfw.engine.runtime.pump_controller.COMMIT_TIMEOUT_SECONDS", 0.05)
    app, handled = App(name="default", brokers=await suspected(tmp_path / "queues.db", 1)), []
    claiming, answer = asyncio.Event(), asyncio.Event()

    @app.subscriber("mails")
    async def mail(number: int) -> None: ...

    @app.subscriber("jobs")
    async def job(number: int) -> None:
        handled.append(number)

    await app.pause(job)
    async with app.running():
        source = pumps_of(app)[0].source
        claim = source._claim

        async def hanging(*limits):
            claiming.set()
            await answer.wait()
            return await claim(*limits)

        monkeypatch.setattr(source, "_claim", hanging)
        source.wake()
        await claiming.wait()
        await app.resume(job)
        try:
            await eventually(lambda: handled)
        finally:
            answer.set()
