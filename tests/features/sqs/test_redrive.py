"""Dead-letter queues and move tasks with boto3."""

import base64
import json

import pytest

from tests.helpers import eventually_blocking

from .kit import Server, bodies, refused

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.xdist_group("sqs")]


def policy(dead, count=1):
    return json.dumps({"deadLetterTargetArn": dead.arn, "maxReceiveCount": str(count)})


def task_of(dead):
    return dead.server.sqs.list_message_move_tasks(SourceArn=dead.arn)["Results"][0]


def ended(dead):
    eventually_blocking(lambda: task_of(dead)["Status"] not in ("RUNNING", "CANCELLING"))
    return task_of(dead)["Status"], task_of(dead)["ApproximateNumberOfMessagesMoved"]


@pytest.mark.parametrize("fifo", [False, True])
def test_there_and_back(server, other, fifo):
    dead = server.queue(fifo)
    queue = server.queue(fifo, RedrivePolicy=policy(dead, 2))
    assert dead.list_dead_letter_source_queues()["queueUrls"] == [queue.url]
    values = {"n": {"DataType": "Number", "StringValue": "1"}}
    queue.send("poison", "next", MessageGroupId="g", MessageAttributes=values)
    for _ in range(2):
        (poison,) = queue.receive(1, VisibilityTimeout=0)
    (following,) = queue.receive(1)
    queue.delete(following)
    (letter,) = dead.receive(VisibilityTimeout=0)
    assert (following["Body"], letter["MessageId"]) == ("next", poison["MessageId"])
    facts = (
        {"MessageDeduplicationId": poison["MessageId"]}
        if fifo
        else {"ApproximateReceiveCount": "3", "SentTimestamp": poison["Attributes"]["SentTimestamp"]}
    )
    facts["ApproximateFirstReceiveTimestamp"] = poison["Attributes"]["ApproximateFirstReceiveTimestamp"]
    assert letter["Attributes"].items() >= (facts | {"DeadLetterQueueSourceArn": queue.arn}).items()
    other.sqs.start_message_move_task(SourceArn=dead.arn)
    assert (ended(dead), dead.counts()) == (("COMPLETED", 1), (0, 0, 0))
    (back,) = queue.receive()
    assert (back["Body"], back["MessageAttributes"]) == ("poison", values)
    assert back["Attributes"]["ApproximateReceiveCount"] == "1" and "DeadLetterQueueSourceArn" not in back["Attributes"]


def test_messages_stay_without_their_dead_letter_queue(server):
    dead = server.queue()
    queue = server.queue(RedrivePolicy=policy(dead))
    dead.delete_queue()
    queue.send("x")
    assert [bodies(queue.receive(VisibilityTimeout=0)) for _ in range(3)] == [["x"]] * 3
    with refused("InvalidParameterValue", "does not exist"):
        server.queue(RedrivePolicy=policy(dead))
    queue.set_queue_attributes(Attributes={"RedrivePolicy": ""})
    assert "RedrivePolicy" not in queue.attributes()


def test_a_queue_may_be_its_own_dead_letter_queue(server):
    queue = server.queue(RedriveAllowPolicy='{"redrivePermission": "allowAll", "sourceQueueArns": null}')
    queue.set_queue_attributes(Attributes={"RedrivePolicy": policy(queue)})
    queue.send("x")
    counts = [one["Attributes"]["ApproximateReceiveCount"] for _ in "123" for one in queue.receive(VisibilityTimeout=0)]
    assert counts == ["1", "2", "3"]


def test_wrong_targets(server):
    queue = server.queue()
    picky = server.queue(
        RedriveAllowPolicy=json.dumps({"redrivePermission": "byQueue", "sourceQueueArns": [queue.arn]})
    )
    queue.set_queue_attributes(Attributes={"RedrivePolicy": policy(picky)})
    for wrong in policy(picky), policy(server.queue(fifo=True)), policy(queue, 0):
        with refused("InvalidParameterValue"):
            server.queue(RedrivePolicy=wrong)
    with refused("InvalidParameterValue", "Dead Letter Queue"):
        server.sqs.start_message_move_task(SourceArn=queue.arn)
    with refused("ResourceNotFoundException", status=404):
        server.sqs.start_message_move_task(SourceArn=picky.arn, DestinationArn=f"{queue.arn}x")


def test_tasks_that_fail_or_are_cancelled_lose_nothing(server, other):
    dead = server.queue()
    queue = server.queue(RedrivePolicy=policy(dead))
    for _ in range(25):
        dead.send(*"0123456789")
    server.sqs.start_message_move_task(SourceArn=dead.arn)
    assert ended(dead) == ("FAILED", 0) and task_of(dead)["FailureReason"] == "CouldNotDetermineMessageSource"
    route = {"SourceArn": dead.arn, "DestinationArn": queue.arn}
    handle = server.sqs.start_message_move_task(**route, MaxNumberOfMessagesPerSecond=1)["TaskHandle"]
    with refused("InvalidParameterValue", "already"):
        other.sqs.start_message_move_task(**route)
    other.sqs.cancel_message_move_task(TaskHandle=handle)
    status, moved = ended(dead)
    assert (status, queue.counts()) == ("CANCELLED", (moved, 0, 0))
    with refused("ResourceNotFoundException", status=404):
        other.sqs.cancel_message_move_task(TaskHandle=handle)
    server.sqs.start_message_move_task(**route)
    assert (ended(dead), queue.counts()) == (("COMPLETED", 250 - moved), (250, 0, 0))
    assert len(server.sqs.list_message_move_tasks(SourceArn=dead.arn, MaxResults=10)["Results"]) == 3


def test_malformed_and_unknown_handles(server):
    """The answers are those that LocalStack has recorded from Amazon."""
    queue, task = server.queue(), "10f57157-fc38-4da9-a113-4de7e12d05dd"
    for handle in "foobared", "ä\0", "e30=", queue.name, f"{queue.name}:1", f"a b:{task}", f"{queue.name}:{task}\n":
        with refused("InvalidParameterValue", "TaskHandle"):
            server.sqs.cancel_message_move_task(TaskHandle=handle)
        with refused("ReceiptHandleIsInvalid"):
            queue.delete({"ReceiptHandle": handle})
        with refused("ReceiptHandleIsInvalid"):
            queue.hide({"ReceiptHandle": handle}, 1)
        entry = {"Id": "a", "ReceiptHandle": handle}
        failed = queue.delete_message_batch(Entries=[entry])["Failed"]
        failed += queue.change_message_visibility_batch(Entries=[entry | {"VisibilityTimeout": 1}])["Failed"]
        assert [one["Code"] for one in failed] == ["ReceiptHandleIsInvalid"] * 2
    amazons = base64.b64encode(json.dumps({"taskId": task, "sourceArn": queue.arn}).encode()).decode()
    for handle in f"{queue.name}:{task}", f"absent:{task}", amazons:
        with refused("ResourceNotFoundException", status=404):
            server.sqs.cancel_message_move_task(TaskHandle=handle)


@pytest.mark.long
def test_a_task_outlives_its_server(database, tmp_path):
    with Server(tmp_path, "--broker", database.dsn) as server:
        dead = server.queue(fifo=True)
        queue = server.queue(fifo=True, RedrivePolicy=policy(dead))
        dead.send(*"0123456789", MessageGroupId="g")
        server.sqs.start_message_move_task(SourceArn=dead.arn, DestinationArn=queue.arn, MaxNumberOfMessagesPerSecond=3)
        eventually_blocking(lambda: queue.counts()[0])
        server.kill()
        server.start()
        assert ended(dead)[0] == "COMPLETED"
        assert bodies(queue.receive()) == list("0123456789") and queue.counts() == (0, 10, 0)
