"""The command, signatures, malformed requests and outages."""

import socket
import subprocess
import sys
import threading
from contextlib import closing
from datetime import UTC, datetime, timedelta

import botocore.auth
import httpx
import pytest

from streamfw.features.sqs.endpoint import MAX_REQUEST_BYTES
from tests.helpers import eventually_blocking

from .kit import SECRET, Server, bodies, client, environment, refused

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("sqs")]


@pytest.mark.postgres
def test_signatures(server, monkeypatch):
    for code, options in (
        ("SignatureDoesNotMatch", {"secret": "wrong"}),
        ("InvalidClientTokenId", {"key": "unknown"}),
        ("MissingAuthenticationToken", {"signature_version": botocore.UNSIGNED}),
    ):
        with closing(client(server.url, **options)) as sqs, refused(code, status=403):
            sqs.list_queues()
    with closing(client(f"{server.url}/a%20b/c/", "other", "key")) as sqs:
        sqs.list_queues()
        sqs.meta.events.register("before-send", lambda request, **_: setattr(request, "body", request.body.upper()))
        with refused("SignatureDoesNotMatch", status=403):
            sqs.list_queues(QueueNamePrefix="a")
    monkeypatch.setattr(botocore.auth, "get_current_datetime", lambda: datetime.now(UTC) - timedelta(minutes=16))
    with refused("SignatureDoesNotMatch", "expired", 403):
        server.sqs.list_queues()


@pytest.mark.long
@pytest.mark.cases("repetition", text="is not Postgres")
@pytest.mark.parametrize(
    ("arguments", "variables", "text"),
    [
        (["--host", "0.0.0.0"], {}, "STREAMFW_SQS_CREDENTIALS"),
        ([], {"STREAMFW_SQS_CREDENTIALS": SECRET}, "key 1 is not ID:SECRET"),
        (["--port", "0", "--public-url", "https://sqs.invalid:8443/a"], {}, "'sqs.invalid' is not loopback"),
        (["--broker", "memory://"], {}, "is not Postgres"),
        ([], {}, "give another --host or --port"),
        (["--broker", "postgres://127.0.0.1:1/shop"], {}, "without keys"),
        ([], {"STREAMFW_BROKERS__DEFAULT__URL": "postgres://127.0.0.1:1/shop"}, "without keys"),
    ],
)
def test_refusals_at_the_start(tmp_path, arguments, variables, text):
    with socket.create_server(("127.0.0.1", 0)) as taken:  # so no case can open a public port
        command = [sys.executable, "-m", "streamfw.cli", "sqs", "serve", "--port", str(taken.getsockname()[1])]
        done = subprocess.run(
            [*command, *arguments], cwd=tmp_path, env=environment(**variables), capture_output=True, text=True
        )
    assert done.returncode == 1 and text in done.stderr and SECRET not in done.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.long
def test_one_command_keeps_its_queues_and_answers_long_polls_at_its_end(tmp_path, threads):
    with Server(tmp_path, keys=False) as server:
        queue, empty = server.queue(), server.queue()
        queue.send("kept")
        sent = threading.Event()
        server.sqs.meta.events.register("before-send", lambda **_: sent.set())
        polling = threads.submit(empty.poll)
        sent.wait()
        assert empty.receive(WaitTimeSeconds=1) == []
    assert polling.result() == []
    assert not list(tmp_path.rglob("postmaster.pid"))
    with Server(tmp_path, "--public-url", "https://127.0.0.1/sqs/", "--account", "1" * 12, keys=False) as server:
        assert bodies(queue.on(server).receive()) == ["kept"]
        assert f"https://127.0.0.1/sqs/111111111111/{queue.name}" in server.sqs.list_queues()["QueueUrls"]


@pytest.mark.long
def test_malformed_and_oversized_requests_without_keys(tmp_path):
    with (
        Server(tmp_path, keys=False) as server,
        httpx.Client(trust_env=False, timeout=None) as http,
    ):
        for operation, body, status, code in (
            ("Nothing", b"{}", 400, "InvalidAction"),
            ("CreateQueue", b"", 400, "MissingParameter"),
            ("CreateQueue", b'{"QueueName": null, "tags": null}', 400, "MissingParameter"),
            ("CreateQueue", b'{"QueueName": 1}', 400, "InvalidParameterValue"),
            ("CreateQueue", b'{"QueueName": "\xff"}', 400, "SerializationException"),
            (
                "SendMessageBatch",
                b'{"QueueUrl":"q","Entries":[%b{}]}' % (b"{}," * 10**6),
                400,
                "SerializationException",
            ),
            ("SendMessage", b'{"x":' + b"[" * 19_000, 400, "SerializationException"),
            ("SendMessage", b"{", 400, "SerializationException"),
            ("SendMessage", b'{"x":' + b"[" * 100_000, 400, "SerializationException"),
            ("SendMessage", b" " * (MAX_REQUEST_BYTES + 1), 413, "InvalidParameterValue"),
            ("SendMessage", iter([b" " * MAX_REQUEST_BYTES, b" "]), 413, "InvalidParameterValue"),
        ):
            answer = http.post(server.url, content=body, headers={"X-Amz-Target": f"AmazonSQS.{operation}"})
            assert (answer.status_code, answer.headers["x-amzn-query-error"]) == (status, f"{code};Sender")
        browser = {"X-Amz-Target": "AmazonSQS.ListQueues", "Origin": server.url}
        assert http.post(server.url, headers=browser).status_code == 403
        old = http.post(server.url, data={"Action": "ListQueues"})
        assert old.status_code == 400 and old.text.startswith("<ErrorResponse>") and "JSON" in old.text
        head = b"POST / HTTP/1.1\r\nHost: x\r\nX-Amz-Target: AmazonSQS.SendMessage\r\n"
        for rest, status in (b"Content-Length: 999999999\r\n\r\n", b"413"), (b"Endless: " + b"x" * 66_000, b"400"):
            with socket.create_connection(("127.0.0.1", httpx.URL(server.url).port)) as raw:
                raw.sendall(head + rest)
                assert raw.recv(100).split()[1] == status


@pytest.mark.long
@pytest.mark.postgres15
def test_a_queue_on_postgres_15(database15, tmp_path):
    with Server(tmp_path, "--broker", database15.dsn) as server:
        queue = server.queue()
        queue.set_queue_attributes(Attributes={"MessageRetentionPeriod": "600"})
        texts = ["\\", '",[{\\' * 50_000]  # these are no values of the request
        queue.send(*texts)
        assert bodies(queue.receive()) == texts
        queue.delete_queue()


@pytest.mark.long
@pytest.mark.postgres
def test_an_outage_of_the_database(own_postgres, tmp_path):
    with (
        Server(tmp_path, "--broker", own_postgres.facts.dsn) as server,
        httpx.Client(base_url=server.url, trust_env=False, timeout=None) as http,
    ):
        queue = server.queue()
        queue.send("a", "b")
        (a,) = queue.receive(1)
        own_postgres.freeze()
        try:
            assert http.get("/health/ready").status_code == 503
        finally:
            own_postgres.thaw()
        assert "has not answered" in server.log.read_text()
        own_postgres.stop()
        for call in queue.receive, queue.poll, lambda: queue.send("c"), lambda: queue.delete(a), server.queue:
            with refused("ServiceUnavailable", status=503):
                call()
        assert (http.get("/health/live").status_code, http.get("/health/ready").status_code) == (200, 503)
        own_postgres.start()
        eventually_blocking(lambda: http.get("/health/ready").is_success)
        queue.delete(a)
        assert (bodies(queue.receive()), queue.counts()) == (["b"], (0, 1, 0))
