"""An operator learns of the broadcasts that a slow listener loses."""

import re

from streamfw import App, Broadcast
from tests.helpers import eventually


async def test_lost_broadcasts_are_counted_and_logged(caplog):
    def dropped():
        return [one.value for one in app.metrics() if one.name == "streamfw_broadcasts_dropped_total"]

    async with App(broker="memory://").running() as app, app.listen(Broadcast("prices"), int, buffer=10):
        assert dropped() == [0]
        await app.publish_many(Broadcast("prices"), range(500))
        await eventually(lambda: dropped() == [490] and "slow listeners" in caplog.text)
    logged = re.findall(r"have lost (\d+) message", caplog.text)
    assert len(logged) <= 2 and sum(map(int, logged)) == 490
