"""Numbers and UUIDs as keys and ids, and timedeltas as delays."""

from datetime import timedelta
from http import HTTPStatus
from uuid import UUID

import pytest

from streamfw import App, Retry
from streamfw.jobs import Jobs
from streamfw.testing import TestApp

TEXT = "12345678-1234-5678-1234-567812345678"
IDS = [(0, "0"), (-7, "-7"), (HTTPStatus.OK, "200"), (UUID(TEXT), TEXT)]


@pytest.mark.parametrize(("given", "text"), IDS)
async def test_keys_and_ids(given, text):
    async with TestApp(app := App()) as tb:
        assert await app.publish("a", 1, key=given, message_id=given, correlation_id=given) == text
        await app.publish("a", 1, key=given)
        await app.publish_many("a", [1], key_of=lambda _: given)
        assert [one.message.key for one in tb.published("a")] == [text] * 3
        assert tb.published("a")[0].message.headers["correlation-id"] == text


@pytest.mark.parametrize(("given", "text"), IDS)
async def test_an_id_finds_its_message_and_its_job(given, text, caplog):
    hour, jobs = timedelta(hours=1), Jobs("a")
    async with App(broker="memory://", components=[jobs]).running() as app:
        await app.publish("a", 1, message_id=text, delay=hour)
        assert await app.reschedule("a", 2 * hour, message_id=given)
        assert await app.cancel("a", message_id=given)
        assert (await jobs.get(given)).state == "cancelled"
        await app.publish_unique("b", 1, given, window=hour)
        assert (await app.publish_unique("b", 1, text)).how == "kept"
        assert await app.cancel("b", unique_key=given)
    assert "take text" not in caplog.text


async def test_delays():
    assert Retry(after=timedelta(minutes=1)).after == 60
    async with TestApp(app := App()) as tb:
        await app.publish("a", 1, delay=timedelta(days=1, milliseconds=500), expires=timedelta(minutes=1))
        message = tb.published("a")[0].message
    assert (message.delay, message.headers["streamfw-expires"]) == (86400.5, "60")


@pytest.mark.parametrize(
    "options",
    [{"key": True}, {"key": 1.0}, {"delay": timedelta(-1)}, {"expires": timedelta(0)}, {"routing_key": "é" * 128}],
)
async def test_other_values_are_refused(options):
    async with TestApp(app := App()):
        with pytest.raises(ValueError, match=f"{next(iter(options))}="):
            await app.publish("a", 1, **options)
