"""The endpoint without a process or port, as a publisher of the combination suite."""

from contextlib import asynccontextmanager

import httpx

from streamfw.features.sqs.contracts import SqsStore
from streamfw.features.sqs.endpoint import Endpoint
from streamfw.features.sqs.queues import Options, Queues
from streamfw.features.sqs.redrive import MoveTaskRunner
from streamfw_postgres import PostgresBroker


@asynccontextmanager
async def sqs_sender(url, name):
    """Make a log a queue, and yield a function that sends a body with a key."""
    async with PostgresBroker(url).connect() as connection:
        queues = Queues(await SqsStore.of(connection).sqs_catalog(), Options())
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(Endpoint(queues, MoveTaskRunner(queues), {}))
        ) as http:

            async def call(operation, **request):
                headers = {"X-Amz-Target": f"AmazonSQS.{operation}"}
                answer = await http.post("http://127.0.0.1", json=request, headers=headers)
                assert answer.is_success, answer.text

            await call("CreateQueue", QueueName=name)
            yield lambda body, key: call("SendMessage", QueueUrl=name, MessageBody=body.decode(), MessageGroupId=key)
