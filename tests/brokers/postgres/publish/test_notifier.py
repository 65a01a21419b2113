"""The notifications that follow commits."""

import asyncio

from streamfw.contracts.supervisor import Supervisor
from streamfw_postgres.consume.polling import BurstTimer
from streamfw_postgres.publish.notifications import Notifier
from tests.helpers import eventually


class Connecting:
    """A session whose first statement never gets a connection."""

    busy = False

    def __init__(self):
        self.asked = []

    async def fetch(self, sql, channel, payloads, timeout):
        self.asked.append(payloads)
        if len(self.asked) == 1:
            await asyncio.Future()


async def test_closing_sends_a_notification_that_was_under_way():
    role = Connecting()
    notifier = Notifier(role, "streamfw", Supervisor())
    notifier.notify("orders", "n")
    await eventually(lambda: role.asked)
    await notifier.close()
    assert role.asked == [["n=orders"]] * 2


async def test_the_pauses_after_a_burst_grow_to_the_poll(monkeypatch):
    pauses = []
    timer = BurstTimer(lambda: None, max_delay=30)

    def at_once(pause):
        pauses.append(pause)
        timer._fire(pause)

    monkeypatch.setattr(timer, "_schedule", at_once)
    timer.restart()
    assert pauses == sorted(pauses)
    assert pauses[-2] < 30 <= pauses[-1]
