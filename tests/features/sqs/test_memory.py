"""Large receives share one bound, also if their clients do not read."""

import asyncio
import json

import pytest

from streamfw.features.sqs import budget, endpoint, management, sending, shapes
from streamfw.features.sqs.contracts import SqsStore
from streamfw.features.sqs.queues import Call, Options, Queues
from streamfw.features.sqs.redrive import MoveTaskRunner
from streamfw_postgres import PostgresBroker
from tests.helpers import eventually

pytestmark = pytest.mark.usefixtures("migrated")

LARGE = "x" * 200_000


@pytest.mark.sampled
@pytest.mark.postgres
@pytest.mark.parametrize("in_attribute", [False, True])
async def test_large_receives_wait_for_each_other(database, monkeypatch, in_attribute):
    monkeypatch.setattr(budget, "BUDGET_BYTES", 500_000)
    reading, begun, answers = asyncio.Event(), [], []

    async def receive(name):
        async def request():
            return {
                "type": "http.request",
                "body": json.dumps({"QueueUrl": name, "MessageAttributeNames": ["a"]}).encode(),
            }

        async def send(event):
            if event.get("more_body") and not parts:
                begun.append(name)
                await reading.wait()
            parts.extend([event["body"]] if "body" in event else [])

        parts, headers = [], [(b"x-amz-target", b"AmazonSQS.ReceiveMessage")]
        await server({"method": "POST", "scheme": "http", "headers": headers}, request, send)
        answers.extend(json.loads(b"".join(parts))["Messages"])

    async with PostgresBroker(database.dsn, auto_migrate=True).connect() as connection:
        queues = Queues(await SqsStore.of(connection).sqs_catalog(), Options())
        call, server = Call(queues, "", None, None), endpoint.Endpoint(queues, MoveTaskRunner(queues), {})
        try:
            values = {"a": shapes.AttributeValue("String", LARGE)} if in_attribute else None
            for name in "ababab":
                await management.create_queue(call, shapes.CreateQueueRequest(name, {"VisibilityTimeout": "3600"}))
                await sending.send_message(call, shapes.SendEntry(name, "", "x" if values else LARGE, None, values))
            receives = asyncio.gather(*map(receive, "ababab"))
            await eventually(lambda: len(begun) >= 2)
            await eventually(lambda: (reader := queues._open["a"].joined_reader) and reader.replica.machine.leased == 3)
            await sending.send_message(call, shapes.SendEntry("a", message_body="small"))
            await receive("a")
            assert (len(begun), [one["Body"] for one in answers]) == (2, ["small"])
            reading.set()
            await receives
            assert [LARGE in str(one) for one in answers[1:]] == [True] * 6
        finally:
            await queues.close()
