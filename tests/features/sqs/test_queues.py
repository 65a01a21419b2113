"""Managing queues with boto3."""

import json

import pytest

from streamfw import App
from streamfw.features.sqs.endpoint import OPERATIONS

from .kit import Server, bodies, refused

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.xdist_group("sqs")]


def test_every_operation_and_attribute_of_the_model_exists(server):
    model = server.sqs.meta.service_model
    assert {f"AmazonSQS.{name}".encode() for name in model.operation_names} == set(OPERATIONS)
    assert server.queue().get_queue_attributes(AttributeNames=model.shape_for("QueueAttributeName").enum)["Attributes"]


def test_create_change_and_delete(server, other):
    sqs, queue = server.sqs, server.queue(name="life")
    assert queue.url == f"{server.url}/000000000000/life" == sqs.get_queue_url(QueueName="life")["QueueUrl"]
    assert server.queue(name="life", MessageRetentionPeriod=345600).url == queue.url
    with refused("QueueAlreadyExists", "DelaySeconds"):
        server.queue(name="life", DelaySeconds=1)
    changes = {"MessageRetentionPeriod": "600", "VisibilityTimeout": "700", "KmsMasterKeyId": "alias/x"}
    queue.set_queue_attributes(Attributes=changes)
    assert queue.on(other).attributes().items() >= (changes | {"QueueArn": queue.arn}).items()
    queue.send("old", "older")
    (old,) = queue.receive(1)
    queue.on(other).delete_queue()
    with refused("*QueueDeletedRecently"):
        server.queue(name="life")
    with pytest.raises(sqs.exceptions.QueueDoesNotExist):
        queue.on(other).send("lost")
    other.queue(name="life")
    sqs.send_message(QueueUrl="life", MessageBody="new")  # this server still has the old queue open
    assert bodies(queue.receive()) == ["new"]
    with refused("ReceiptHandleIsInvalid"):
        queue.delete(old)


def test_wrong_names_and_attributes(server):
    for name in "", "a b", "a.b", "n" * 81, "a\0", "a\n", "plain.fifo":
        with refused("InvalidParameterValue"):
            server.sqs.create_queue(QueueName=name)
        with refused("*NonExistentQueue"):
            server.sqs.get_queue_url(QueueName=name)
    queue = server.queue()
    before = queue.attributes()
    for code, cases in {
        "InvalidAttributeName": {"Colour": "red", "QueueArn": "x", "ContentBasedDeduplication": "true"},
        "InvalidAttributeValue": {
            "DelaySeconds": "901",
            "VisibilityTimeout": "1.5",
            "MessageRetentionPeriod": "59",
            "Policy": "[]",
        },
        "InvalidParameterValue": {"RedrivePolicy": "{", "RedriveAllowPolicy": '{"redrivePermission": "byQueue"}'},
    }.items():
        for name, value in cases.items():
            with refused(code, name):
                server.queue(**{name: value})
            with refused(code, name):
                queue.set_queue_attributes(Attributes={"MaximumMessageSize": "2000", name: value})
    with refused("InvalidAttributeName", "FifoQueue"):
        server.queue(FifoQueue=False)
    for value in "true", "false":
        with refused("InvalidAttributeName", "FifoQueue"):
            queue.set_queue_attributes(Attributes={"FifoQueue": value})
    with refused("InvalidAttributeValue"):
        server.queue(fifo=True).set_queue_attributes(Attributes={"FifoQueue": "false"})
    with refused("InvalidAttributeValue"):
        server.queue(fifo=True, FifoThroughputLimit="perMessageGroupId")
    with refused("InvalidAttributeName"):
        queue.get_queue_attributes(AttributeNames=["Colour"])
    assert queue.attributes() == before


def test_pages(server):
    urls = [server.queue(name=name).url for name in ("p_B", "p_a", "p_c", "pxa")]
    pages = server.sqs.get_paginator("list_queues").paginate(QueueNamePrefix="p_", PaginationConfig={"PageSize": 2})
    assert [page["QueueUrls"] for page in pages] == [urls[:2], urls[2:3]]
    for prefix in "%", "\0":
        assert "QueueUrls" not in server.sqs.list_queues(QueueNamePrefix=prefix)


def test_purge(server, other):
    queue = server.queue()
    queue.send("received", "waiting")
    queue.send("delayed", DelaySeconds=900)
    received = queue.receive(1)
    queue.on(other).purge_queue()
    assert queue.counts() == (0, 0, 0)
    queue.send("new")
    queue.delete(*received)
    with refused("*PurgeQueueInProgress", status=403):
        queue.purge_queue()
    assert bodies(queue.receive()) == ["new"]


async def test_retention(server, store):
    queue = server.queue(MessageRetentionPeriod=600)
    (old, _) = queue.send("old", "new")
    await store.administer(
        f"update streamfw.log_record set stored_at = now() - interval '601 s' where message_id = '{old['MessageId']}'"
    )
    assert bodies(queue.receive()) == ["new"]


@pytest.mark.long
async def test_messages_age_while_nobody_sends_or_receives(database, tmp_path):
    """Also without a server, and behind more messages than one statement moves into the log."""
    dead, attributes = "arn:aws:sqs:us-east-1:000000000000:dead", {"MessageRetentionPeriod": 600}
    policy = json.dumps({"deadLetterTargetArn": dead, "maxReceiveCount": 1})
    firsts = {
        "received": lambda queue: None,
        "sent": lambda queue: queue.send("new"),
        "counted": lambda queue: queue.counts(),
        "extended": lambda queue: queue.set_queue_attributes(Attributes={"MessageRetentionPeriod": "6000"}),
    }

    async def passes(seconds):
        await database.administer(
            f"update streamfw.message set created_at = created_at - interval '{seconds} s', "
            f"run_at = run_at - interval '{seconds} s'; "
            f"update streamfw.log_record set stored_at = stored_at - interval '{seconds} s'"
        )

    with Server(tmp_path, "--broker", database.dsn) as server:
        graves = server.queue(name="dead")
        queues = {name: server.queue(name=name, RedrivePolicy=policy, **attributes) for name in firsts}
        for queue in queues.values():
            queue.send("expired", DelaySeconds=100)
            queue.send("late", DelaySeconds=900)
        server.kill()
        async with (app := App(brokers={"default": database.dsn})).running():
            for name in queues:
                await app.publish(name, "expired")
            await database.administer(
                "insert into streamfw.message (consumer, priority, message_id, body) "
                "select consumer, priority, g, body from streamfw.message, generate_series(1, 5000) g "
                "where run_at is null and consumer = (select intake from streamfw.log where name = 'counted')"
            )
            await passes(1000)
        server.start()
        for name, first in firsts.items():
            first(queues[name])
        assert bodies(queues["received"].receive(VisibilityTimeout=0)) == ["late"]
        assert bodies(queues["sent"].receive(VisibilityTimeout=0)) == ["late", "new"]
        assert [queue.counts() for queue in queues.values()] == [(1, 0, 0), (2, 0, 0), (1, 0, 0), (1, 0, 0)]
        await passes(501)  # a message keeps the age that it had when somebody came
        assert [queue.counts()[0] for queue in queues.values()] == [0, 1, 0, 1]
        assert not queues["sent"].receive() and bodies(graves.receive()) == ["new"]


def test_concurrent_creations_and_tags(server, other, threads):
    def create(number):
        (server, other)[number % 2].queue(name="race").tag_queue(Tags={str(number): "x'ä"})

    list(threads.map(create, range(10)))
    queue = server.queue(name="race")
    queue.untag_queue(TagKeys=["0", "absent"])
    with refused("InvalidParameterValue", "50"):
        queue.tag_queue(Tags={f"t{number}": "" for number in range(42)})
    assert queue.list_queue_tags()["Tags"] == dict.fromkeys("123456789", "x'ä")
    server.sqs.create_queue(QueueName="tagged", tags={"a": "b"})
    assert server.sqs.list_queue_tags(QueueUrl="tagged")["Tags"] == {"a": "b"}


def test_a_policy_that_denies_is_refused(server):
    queue, deny = server.queue(), {"Effect": "Deny", "Principal": "*", "Action": "SQS:*"}
    for statement in (deny, [deny | {"Effect": "Allow"}, deny]):
        attributes = {"Policy": json.dumps({"Statement": statement})}
        with refused("InvalidAttributeValue", "cannot enforce a Deny"):
            queue.set_queue_attributes(Attributes=attributes)
        with refused("InvalidAttributeValue", "cannot enforce a Deny"):
            server.sqs.create_queue(QueueName="denying", Attributes=attributes)
    assert "Policy" not in queue.attributes()


def test_permissions_are_stored_with_a_warning(server):
    queue, permission = server.queue(), {"Label": "l", "AWSAccountIds": ["1" * 12], "Actions": ["SendMessage"]}
    queue.add_permission(**permission)
    (one,) = json.loads(queue.attributes()["Policy"])["Statement"]
    assert (one["Sid"], one["Action"], one["Resource"]) == ("l", "SQS:SendMessage", queue.arn)
    with refused("InvalidParameterValue", "exists"):
        queue.add_permission(**permission)
    with refused("OverLimit"):
        queue.add_permission(**permission | {"Actions": ["SendMessage"] * 8})
    queue.remove_permission(Label="l")
    with refused("InvalidParameterValue"):
        queue.remove_permission(Label="l")
    assert "Policy" not in queue.attributes()
    assert server.log.read_text().count("Policy is stored but has no effect") == 1
