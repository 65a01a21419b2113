"""Sending, receiving and deleting with boto3."""

import hashlib
import time
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import closing

import pytest
from botocore.exceptions import BotoCoreError

from streamfw.features.sqs.contracts import SqsStore
from streamfw_postgres import PostgresBroker

from .kit import bodies, client, entries, refused

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.xdist_group("sqs")]
INVALID = "InvalidParameterValue"


def text(value, kind="String"):
    return {"DataType": kind, "StringValue": value}


def test_a_message_keeps_its_body_and_attributes(server, other):
    queue, body = server.queue(), 'grüße 😀\r\n\t"<\x7f\ufffd'
    values = {
        "size": text("42", "Number.int"),
        "a.b": text("ä"),
        "øßä.1": text("x"),
        "a.c": {"DataType": "Binary", "BinaryValue": b"\0\xff"},
    }
    sent = queue.send_message(
        MessageBody=body, MessageAttributes=values, MessageSystemAttributes={"AWSTraceHeader": text("Root=1")}
    )
    (got,) = queue.on(other).receive(VisibilityTimeout=0)
    assert (got["Body"], got["MessageId"], got["MessageAttributes"]) == (body, sent["MessageId"], values)
    assert got["MD5OfBody"] == sent["MD5OfMessageBody"] == hashlib.md5(body.encode()).hexdigest()
    assert got["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"] != sent["MD5OfMessageSystemAttributes"]
    assert got["Attributes"]["AWSTraceHeader"] == "Root=1"
    (again,) = queue.receive(VisibilityTimeout=0, MessageAttributeNames=["size"])
    assert again["MD5OfMessageAttributes"] == "e9df10a09242c56ab1d24272523df938"
    assert again["Attributes"] == got["Attributes"] | {"ApproximateReceiveCount": "2"}
    assert again["ReceiptHandle"] != got["ReceiptHandle"]
    for name, expected in ("*", values), (".*", values), ("a.*", ["a.b", "a.c"]), ("a", []):
        (one,) = queue.receive(VisibilityTimeout=0, MessageAttributeNames=[name])
        assert set(one.get("MessageAttributes", ())) == set(expected)
    (one,) = queue.receive_message(MessageSystemAttributeNames=["SentTimestamp"])["Messages"]
    assert list(one["Attributes"]) == ["SentTimestamp"] and "MD5OfMessageAttributes" not in one
    assert "Messages" not in queue.receive_message()


def test_a_bad_entry_fails_alone(server):
    queue = server.queue(MaximumMessageSize=1024)
    values = [text(""), text("\0"), text("x", "Text"), text("x", "Binary"), {"StringValue": "x"}, text("x" * 1020)]
    values += [text(number, "Number") for number in ("x", "NaN", "1e127", "1" * 39)]
    attributes = [{name: text("x")} for name in ("", "aws.x", "Amazon.x", ".a", "a.", "a..b", "§", "n" * 257)]
    attributes.append({"streamfw-only-for": text("x")})
    attributes += [{"a": value} for value in values] + [{f"a{n}": text("x") for n in range(11)}]
    cases = [
        ("MissingParameter", {"MessageBody": ""}),
        *(("InvalidMessageContents", {"MessageBody": body}) for body in ("\0", "\uffff", "a\ud800")),
        (INVALID, {"MessageBody": "ä" * 513}),
        (INVALID, {"DelaySeconds": 901}),
        (INVALID, {"MessageGroupId": "a b"}),
        (INVALID, {"MessageDeduplicationId": "a"}),
        (INVALID, {"MessageSystemAttributes": {"SenderId": text("x")}}),
        *((INVALID, {"MessageAttributes": one}) for one in attributes),
    ]
    for code, case in cases:
        bad = {"MessageBody": "x", **case}
        with refused(code):
            queue.send_message(**bad)
        answer = queue.send_message_batch(Entries=entries([bad, {"MessageBody": "ä" * 512}]))
        assert [(one["Id"], one["Code"]) for one in answer["Failed"]] == [("0", code)]
    assert queue.counts() == (len(cases), 0, 0)


def test_limits_of_requests(server):
    queue = server.queue()
    for call, entry in (
        (queue.send_message_batch, {"MessageBody": "x"}),
        (queue.delete_message_batch, {"ReceiptHandle": "x"}),
        (queue.change_message_visibility_batch, {"ReceiptHandle": "x"}),
    ):
        for code, ids in (
            ("EmptyBatchRequest", ""),
            ("TooManyEntriesInBatchRequest", "abcdefghijk"),
            ("BatchEntryIdsNotDistinct", "aa"),
            ("InvalidBatchEntryId", "."),
        ):
            with refused(f"*{code}"):
                call(Entries=[{"Id": one, **entry} for one in ids])
    for name, most in ("MaxNumberOfMessages", 10), ("WaitTimeSeconds", 20), ("VisibilityTimeout", 43200):
        for value in -1, most + 1:
            with refused(INVALID, name):
                queue.receive_message(**{name: value})
    largest = "😀" * 2**18
    with refused("*BatchRequestTooLong"):
        queue.send(largest, "x")
    queue.send(largest)
    assert bodies(queue.receive()) == [largest]


def test_receipt_handles(server, other):
    queue = server.queue()
    queue.send("a", "b")
    a, b = queue.receive()
    changes = entries({"ReceiptHandle": one, "VisibilityTimeout": 0} for one in (a["ReceiptHandle"], "wrong"))
    (failed,) = queue.on(other).change_message_visibility_batch(Entries=changes)["Failed"]
    assert (failed["Id"], failed["Code"], queue.counts()) == ("1", "ReceiptHandleIsInvalid", (1, 1, 0))
    queue.hide(a, 600)  # with an expired handle
    assert queue.counts() == (0, 2, 0)
    with refused("ReceiptHandleIsInvalid"):
        server.queue().delete(a)
    queue.hide(b, 1)
    assert bodies(queue.poll()) == ["b"]
    time.sleep(0.1)
    with refused(INVALID, "Total VisibilityTimeout"):
        queue.hide(a, 43200)
    queue.on(other).delete(a, a, b)
    with refused(INVALID, "does not exist"):
        queue.hide(a, 5)
    assert queue.counts() == (0, 0, 0)


def test_a_receive_has_all_that_was_sent_before(server, other):
    queue = server.queue()
    for call in queue.receive, queue.poll:
        queue.send("a")
        queue.counts()
        queue.on(other).send("b")
        queue.send("c")
        assert bodies(call()) == ["a", "b", "c"]


def test_delays(server):
    queue = server.queue(DelaySeconds=900)
    queue.send("late")
    queue.send("now", DelaySeconds=0)
    assert bodies(queue.receive()) == ["now"]
    queue.send("soon", DelaySeconds=1)
    (soon,) = queue.poll()
    assert int(soon["Attributes"]["ApproximateFirstReceiveTimestamp"]) >= int(soon["Attributes"]["SentTimestamp"]) + 999
    assert queue.counts() == (0, 2, 1)


def test_groups_of_a_standard_queue_take_turns(server):
    queue = server.queue()
    queue.send(*["loud"] * 10, MessageGroupId="loud")
    queue.send("quiet", MessageGroupId="quiet")
    assert bodies(queue.receive(2)) == ["loud", "quiet"]
    assert len(queue.receive()) == 9


def test_a_fifo_group_is_held(server, other):
    queue = server.queue(fifo=True)
    sent = queue.send("a1", "a2", "a3", MessageGroupId="a") + queue.send("b1", MessageGroupId="b")
    numbers = [one["SequenceNumber"] for one in sent]
    assert numbers == sorted(set(numbers))
    a1, a2 = queue.receive(2)
    assert [one["Attributes"]["SequenceNumber"] for one in (a1, a2)] == numbers[:2]
    assert bodies(queue.on(other).receive()) == ["b1"]
    queue.delete(a1)
    assert queue.receive() == []
    queue.hide(a2, 0)
    with refused(INVALID, "expired"):
        queue.delete(a2)
    with refused(INVALID, "expired"):
        queue.hide(a2, 5)
    assert bodies(queue.on(other).receive()) == ["a2", "a3"]


@pytest.mark.parametrize(("scope", "expected"), [("queue", []), ("messageGroup", ["x"])])
def test_deduplication_outlasts_the_message(server, other, scope, expected):
    queue = server.queue(fifo=True, DeduplicationScope=scope)
    sent = queue.send("x", "x", MessageGroupId="a")
    (got,) = queue.receive()
    queue.delete(got)
    sent += queue.on(other).send("y", MessageGroupId="a", MessageDeduplicationId=hashlib.sha256(b"x").hexdigest())
    assert {one["MessageId"] for one in sent} == {got["MessageId"]}
    queue.send("x", MessageGroupId="b")
    assert bodies(queue.receive()) == expected


def test_fifo_parameters(server):
    queue = server.queue(fifo=True, ContentBasedDeduplication=False)
    good = {"MessageBody": "x", "MessageGroupId": "a", "MessageDeduplicationId": "1"}
    with refused("MissingParameter", "MessageGroupId"):
        queue.send_message(MessageBody="x")
    with refused(INVALID, "DelaySeconds"):
        queue.send_message(**good, DelaySeconds=1)
    for absent in "MessageGroupId", "MessageDeduplicationId":
        with refused(INVALID, absent):
            queue.send_message_batch(Entries=entries([good, {key: good[key] for key in good if key != absent}]))
    assert queue.counts() == (0, 0, 0)


def test_a_shorter_delay_keeps_fifo_order(server):
    queue = server.queue(fifo=True, DelaySeconds=900)
    queue.send("1", "2", MessageGroupId="a")
    queue.set_queue_attributes(Attributes={"DelaySeconds": "0"})
    queue.send("3", MessageGroupId="a")
    assert bodies(queue.receive()) == ["1", "2", "3"]


def test_a_message_returns_before_the_later_ones_of_its_group(server, other, threads):
    queue = server.queue(fifo=True)
    queue.send("a1", "a2", "a3", "a4", MessageGroupId="a")
    queue.send("b1", MessageGroupId="b")
    a1, a2, a3 = queue.receive(3)
    queue.hide(a1, 0)
    b1, again = queue.on(other).receive()
    assert (bodies([b1, again]), again["Attributes"]["ApproximateReceiveCount"]) == (["b1", "a1"], "2")
    with refused(INVALID, "expired"):
        queue.delete(a1)
    queue.hide(a2, 0)
    assert queue.receive() == [], "an earlier one is in flight"
    polls = [threads.submit(queue.on(one).poll) for one in (server, other)]
    queue.hide(again, 1)
    first, *_ = wait(polls, return_when=FIRST_COMPLETED).done
    assert bodies(first.result()) == ["a1", "a2"]
    queue.delete(*first.result(), a3)
    assert sorted(bodies(poll.result()) for poll in polls) == [["a1", "a2"], ["a4"]]


@pytest.mark.parametrize("batch", [False, True])
def test_a_trace_continues(server, batch):
    queue, own = server.queue(), {"MessageSystemAttributes": {"AWSTraceHeader": text("Root=own")}}
    with closing(client(server.url)) as sqs:
        sqs.meta.events.register("before-send", lambda request, **_: request.headers.update({"X-Amzn-Trace-Id": "R=1"}))
        for entry in {"MessageBody": "x"}, {"MessageBody": "x", **own}:
            if batch:
                sqs.send_message_batch(QueueUrl=queue.url, Entries=entries([entry]))
            else:
                sqs.send_message(QueueUrl=queue.url, **entry)
    assert [one["Attributes"]["AWSTraceHeader"] for one in queue.receive()] == ["R=1", "Root=own"]


def test_a_purge_ends_deduplication(server):
    queue = server.queue(fifo=True)
    queue.send("x", MessageGroupId="a")
    queue.purge_queue()
    queue.send("x", MessageGroupId="a")
    assert bodies(queue.receive()) == ["x"]


def test_a_receive_can_be_repeated_on_another_server(server, other):
    queue = server.queue(fifo=True)
    queue.send("1", "2", MessageGroupId="a")
    first = queue.receive(ReceiveRequestAttemptId="try")
    assert len(first) == 2 and queue.on(other).receive(ReceiveRequestAttemptId="try") == first
    assert queue.receive(ReceiveRequestAttemptId="another") == []


def test_another_server_ends_a_long_poll(server, other, threads):
    queue = server.queue(fifo=True, ReceiveMessageWaitTimeSeconds=20)

    def after(action):
        polling = threads.submit(queue.on(other).receive, 1)
        time.sleep(0.2)
        assert not polling.done()
        action()
        return polling.result()[0]

    first = after(lambda: queue.send("1", "2", MessageGroupId="a"))
    again = after(lambda: queue.hide(first, 0))
    assert bodies([first, again, after(lambda: queue.delete(again))]) == ["1", "1", "2"]
    with refused("*NonExistentQueue"):
        after(queue.delete_queue)


def test_a_client_that_has_gone_takes_no_message(server):
    queue = server.queue()
    with closing(client(server.url, read_timeout=0.3)) as hasty, pytest.raises(BotoCoreError, match="timeout"):
        hasty.receive_message(QueueUrl=queue.url, WaitTimeSeconds=20)
    queue.send("x")
    assert [one["Attributes"]["ApproximateReceiveCount"] for one in queue.poll()] == ["1"]


@pytest.mark.long
async def test_too_many_messages_in_flight(server, store):
    queue = server.queue()
    await store.administer(f"select streamfw.publish('{queue.name}', 'x'::bytea) from generate_series(0, 100000)")
    held = 0
    async with PostgresBroker(store.dsn).connect() as connection:  # as a second server, but not ten at a time
        stored = await (await SqsStore.of(connection).sqs_catalog()).get(queue.name)
        reader = await stored.open()
        while held < 99_900:
            held += len(await reader.receive(min(1000, 99_900 - held), 3600))
        await reader.close()
    while held < 100_000:
        held += len(last := queue.receive())
    with refused("OverLimit"):
        queue.receive()
    assert queue.receive(WaitTimeSeconds=1) == []
    queue.delete(last[0])
    assert bodies(queue.receive()) == ["x"]
