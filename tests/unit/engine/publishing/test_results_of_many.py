"""`publish_many` with payloads that fail before they are sent, and others that fail when they are sent."""

from streamfw import App
from streamfw.errors import Rejected, Unavailable
from streamfw.jobs import Jobs

PAYLOADS = [object(), 1, 2, object(), 3]


async def test_each_payload_has_its_own_result_and_only_accepted_ones_are_jobs():
    ids = {}

    async def refuse_two(message, call_next):
        ids[int(message.body)] = message.message_id
        if message.body == b"2":
            raise Unavailable("not now")
        return await call_next(message)

    jobs = Jobs("orders")
    async with App(broker="memory://", components=[jobs], publish_middleware=[refuse_two]).running() as app:
        results = await app.publish_many("orders", PAYLOADS)
        assert [type(result) for result in results] == [Rejected, str, Unavailable, Rejected, str]
        assert [results[1], results[4]] == [ids[1], ids[3]]
        assert [number for number, id in ids.items() if await jobs.get(id) is not None] == [1, 3]


async def test_payloads_that_were_never_sent_count_as_refused():
    async with App(broker="memory://").running() as app:
        await app.publish_many("orders", PAYLOADS)
        (broker,) = app.snapshot().brokers
    assert (broker.published, broker.refused) == (3, 2)
