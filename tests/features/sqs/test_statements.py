"""The number of statements behind concurrent requests."""

import asyncio

import pytest

from streamfw.features.sqs import management, receiving, sending, shapes
from streamfw.features.sqs.contracts import SqsStore
from streamfw.features.sqs.queues import Call, Options, Queues
from streamfw_postgres import PostgresBroker

pytestmark = pytest.mark.usefixtures("migrated")


@pytest.mark.postgres
async def test_concurrent_requests_share_statements(database):
    async def cycle(number):
        await sending.send_message(call, shapes.SendEntry("q", message_body=str(number)))
        (message,) = (await receiving.receive_message(call, shapes.ReceiveRequest("q")))["Messages"]
        await receiving.delete_message(call, shapes.ReceiptEntry("q", receipt_handle=message["ReceiptHandle"]))
        return int(message["Body"])

    async with PostgresBroker(database.dsn, auto_migrate=True).connect() as connection:
        call = Call(Queues(await SqsStore.of(connection).sqs_catalog(), Options()), "", None, None)
        try:
            await management.create_queue(call, shapes.CreateQueueRequest("q", {"VisibilityTimeout": "3600"}))
            await cycle(0)
            call.queues.doubt()
            before = connection.sent
            assert sorted(await asyncio.gather(*map(cycle, range(200)))) == list(range(200))
            assert connection.sent - before < 60
            assert (await (await call.queues.at("q")).joined_reader.status()).in_work == 0
        finally:
            await call.queues.close()
