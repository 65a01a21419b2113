"""Requests that no SDK would send, and parameters that Amazon refuses too."""

import botocore.auth
import httpx
import pytest
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from streamfw.features.sqs.endpoint import MAX_REQUEST_BYTES

from .kit import KEY, SECRET, bodies, refused

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.xdist_group("sqs")]


@pytest.fixture
def http():
    with httpx.Client(trust_env=False, timeout=None) as client:
        yield client


def signed(server, operation, body=b"{}"):
    """Return the headers of a request, as botocore signs them."""
    request = AWSRequest("POST", server.url, {"X-Amz-Target": f"AmazonSQS.{operation}"}, body)
    botocore.auth.SigV4Auth(Credentials(KEY, SECRET), "sqs", "eu-west-1").add_auth(request)
    return dict(request.headers)


def error_of(answer):
    return answer.status_code, answer.headers["x-amzn-query-error"].removesuffix(";Sender")


def test_malformed_bodies(server, http):
    for operation, body, expected in (
        ("Nothing", b"{}", (400, "InvalidAction")),
        ("CreateQueue", b'{"QueueName": null}', (400, "MissingParameter")),
        ("CreateQueue", b'{"QueueName": 1}', (400, "InvalidParameterValue")),
        ("SendMessage", b"{", (400, "SerializationException")),
        ("SendMessageBatch", b'{"QueueUrl":"q","Entries":[%b{}]}' % (b"{}," * 10**5), (400, "SerializationException")),
        ("SendMessage", b" " * (MAX_REQUEST_BYTES + 1), (413, "InvalidParameterValue")),
    ):
        answer = http.post(server.url, content=body, headers=signed(server, operation, body))
        assert error_of(answer) == expected, answer.text
    unannounced = iter([b" " * MAX_REQUEST_BYTES, b" "])
    answer = http.post(server.url, content=unannounced, headers=signed(server, "SendMessage"))
    assert error_of(answer) == (413, "InvalidParameterValue")


def test_signs_of_json_in_a_message_are_no_values_of_the_request(server):
    queue, text = server.queue(), '",[{\\' * 50_000
    queue.send(text)
    assert bodies(queue.receive()) == [text]


def test_a_client_of_the_query_protocol_is_told_to_upgrade(server, http):
    answer = http.post(server.url, data={"Action": "ListQueues"})
    assert (answer.status_code, answer.headers["content-type"]) == (400, "text/xml")
    assert "<Code>AWS.SimpleQueueService.UnsupportedOperation</Code>" in answer.text and "Upgrade" in answer.text


def test_incomplete_signatures(server, http):
    good = signed(server, "ListQueues")
    assert http.post(server.url, content=b"{}", headers=good).status_code == 200
    for wrong, text in (
        ({"Authorization": "Basic ZHVtbXk="}, "not Signature Version 4"),
        ({"Authorization": good["Authorization"].replace(";x-amz-target", "")}, "must be signed"),
        ({"X-Amz-Date": "today"}, "X-Amz-Date must be a time"),
    ):
        answer = http.post(server.url, content=b"{}", headers=good | wrong)
        assert error_of(answer) == (400, "IncompleteSignature") and text in answer.json()["message"]


def test_missing_parameters(server):
    queue = server.queue()
    queue.send("a")
    (message,) = queue.receive()
    with refused("MissingParameter", "QueueUrl"):
        server.sqs.purge_queue(QueueUrl="")
    with refused("MissingParameter", "ReceiptHandle"):
        queue.delete_message(ReceiptHandle="")
    with refused("MissingParameter", "VisibilityTimeout"):
        queue.change_message_visibility(ReceiptHandle=message["ReceiptHandle"])
    with refused("MissingParameter", "AWSAccountIds"):
        queue.add_permission(Label="l", AWSAccountIds=[], Actions=["SendMessage"])
    assert queue.counts() == (0, 1, 0)


@pytest.mark.long
def test_wrong_parameters_change_nothing(server):
    queue, permission = server.queue(), {"Label": "l", "AWSAccountIds": ["1" * 12], "Actions": ["SendMessage"]}
    before = queue.attributes()
    for attributes, text in (
        ({"SqsManagedSseEnabled": "maybe"}, "is neither"),
        ({"SqsManagedSseEnabled": "true", "KmsMasterKeyId": "key"}, "either this or a KmsMasterKeyId"),
        ({"Policy": " " * 20_481}, "longer than 20,480"),
    ):
        with refused("InvalidAttributeValue", text):
            queue.set_queue_attributes(Attributes=attributes)
    with refused("InvalidParameterValue", "The ARN of a queue is needed"):
        queue.set_queue_attributes(Attributes={"RedrivePolicy": '{"deadLetterTargetArn":"q","maxReceiveCount":1}'})
    with refused("InvalidParameterValue", "no prefix aws:"):
        queue.tag_queue(Tags={"AWS:owner": "me"})
    with refused("InvalidParameterValue", "A label has"):
        queue.add_permission(**permission | {"Label": "a b"})
    with refused("InvalidParameterValue", "AWSAccountIds"):
        queue.add_permission(**permission | {"AWSAccountIds": ["12"]})
    with refused("InvalidParameterValue", "not from an earlier answer"):
        server.sqs.list_queues(MaxResults=1, NextToken="a b")
    listed = {"a": {"DataType": "String", "StringListValues": ["x"]}}
    with refused("InvalidParameterValue", "Lists of values"):
        queue.send_message(MessageBody="a", MessageAttributes=listed)
    assert queue.attributes() == before and "Tags" not in queue.list_queue_tags()
