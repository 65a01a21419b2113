"""Messages from before a crash that have to wait for the rate of their key."""

import sqlite3
from contextlib import closing

from streamfw import App, Limit, Message
from streamfw.brokerkit.leases import suspects
from tests.helpers import eventually


async def test_a_suspect_that_waits_for_a_rate_stops_nobody(tmp_path, monkeypatch):
    monkeypatch.setattr(suspects, "PATIENCE", 3600.0)
    brokers, keys = {"default": f"sqlite:///{tmp_path}/queues.db"}, []
    async with App(brokers=brokers).running() as publisher:
        for key in ("hot", "hot", "hot", "other"):
            await publisher.publish("orders", 1, key=key)
    with closing(sqlite3.connect(tmp_path / "queues.db", isolation_level=None)) as file:
        file.execute("update streamfw_message set recovered = 2, attempts = 2 where message_key = 'hot'")
        app = App(brokers=brokers)

        @app.subscriber("orders", limit=Limit(1, per=3600, by="key", each_process=True))
        async def handle(message: Message) -> None:
            keys.append(message.key)

        async with app.running():
            await eventually(lambda: "other" in keys)
            marks = file.execute("select recovered from streamfw_message where message_key = 'hot'").fetchall()
    assert keys == ["hot", "other"]
    assert marks == [(suspects.SURVIVED + 2,)] * 2, "another's crash must not condemn them"
