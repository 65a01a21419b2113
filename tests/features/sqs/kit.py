"""A real ``streamfw sqs serve``, and clients that can reach nothing else."""

import os
import re
import secrets
import signal
import subprocess
import sys
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Self
from unittest import mock

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from tests.helpers import eventually_blocking

KEY, SECRET = "dummy", "dummy/secret+1"


def environment(**more):
    """Return variables without the user's AWS profile, proxy and streamfw settings."""
    kept = {
        name: value for name, value in os.environ.items() if not re.match(r"AWS_|STREAMFW_|.*_PROXY$", name.upper())
    }
    return kept | {
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_REGION": "eu-west-1",
        "AWS_DEFAULT_REGION": "eu-west-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        **more,
    }


_session = cache(boto3.Session)


def client(url, key=KEY, secret=SECRET, **options):
    """Return boto3 without retries and without its own validation."""
    assert url.startswith("http://127.0.0.1:")
    config = Config(retries={"total_max_attempts": 1}, parameter_validation=False, **options)
    with mock.patch.dict(os.environ, environment(), clear=True):
        return _session().client(
            "sqs", endpoint_url=url, aws_access_key_id=key, aws_secret_access_key=secret, config=config
        )


class Server:
    """One process. It gets a new port with each start."""

    url: str
    process: subprocess.Popen[bytes]

    def __init__(self, directory: Path, *arguments: str, keys: bool = True) -> None:
        self._directory, self._arguments = directory, arguments
        self._variables = {"STREAMFW_SQS_CREDENTIALS": f"other:key, {KEY}:{SECRET}"} if keys else {}
        if "--broker" in arguments:
            self._variables["STREAMFW_BROKERS__DEFAULT__AUTO_MIGRATE"] = "true"
        self._clients = []

    def __enter__(self) -> Self:
        self.start()
        return self

    def start(self):
        self.log = self._directory / f"{secrets.token_hex(4)}.log"
        command = [sys.executable, "-m", "streamfw.cli", "sqs", "serve", "--port", "0", *self._arguments]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command, cwd=self._directory, env=environment(**self._variables), stderr=log
            )
        try:
            self.url = eventually_blocking(self._announced)[1]
        except BaseException:
            self.kill()
            raise
        self.sqs = client(self.url)
        self._clients.append(self.sqs)

    def _announced(self):
        assert self.process.poll() is None, self.log.read_text()
        return re.search(r"SQS at (\S+) ", self.log.read_text())

    def kill(self):
        self.process.kill()
        self.process.wait()

    def __exit__(self, *_: object) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.process.terminate()
        try:
            code = self.process.wait(120)
        finally:
            self.kill()
            for one in self._clients:
                one.close()
        log = self.log.read_text()
        assert code == 0 and "Traceback" not in log and SECRET not in log, log

    def queue(self, fifo=False, name=None, **attributes):
        """Create a queue whose messages do not come back by themselves."""
        name = (name or f"q{secrets.token_hex(4)}") + ".fifo" * fifo
        usual = {"VisibilityTimeout": 3600} | ({"FifoQueue": True, "ContentBasedDeduplication": True} if fifo else {})
        given = {key: str(value) for key, value in (usual | attributes).items()}
        return Queue(self, self.sqs.create_queue(QueueName=name, Attributes=given)["QueueUrl"])


class Queue:
    """The methods of boto3 with ``QueueUrl``, and some short forms."""

    def __init__(self, server, url):
        self.server, self.url, self.name = server, url, url.rpartition("/")[2]
        self.arn = f"arn:aws:sqs:us-east-1:000000000000:{self.name}"

    def __getattr__(self, method):
        return partial(getattr(self.server.sqs, method), QueueUrl=self.url)

    def on(self, server):
        return Queue(server, self.url)

    def send(self, *texts, **options):
        answer = self.send_message_batch(Entries=entries({"MessageBody": text, **options} for text in texts))
        assert not answer["Failed"]
        return answer["Successful"]

    def receive(self, limit=10, **options):
        usual = {"MaxNumberOfMessages": limit, "AttributeNames": ["All"], "MessageAttributeNames": ["All"]}
        return self.receive_message(**usual | options).get("Messages", [])

    def poll(self, **options):
        return self.receive(WaitTimeSeconds=20, **options)

    def delete(self, *messages):
        for message in messages:
            self.delete_message(ReceiptHandle=message["ReceiptHandle"])

    def hide(self, message, seconds):
        self.change_message_visibility(ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=seconds)

    def attributes(self):
        return self.get_queue_attributes(AttributeNames=["All"])["Attributes"]

    def counts(self):
        found = self.attributes()
        return tuple(int(found[f"ApproximateNumberOfMessages{kind}"]) for kind in ("", "NotVisible", "Delayed"))


def entries(items):
    return [{"Id": str(number), **item} for number, item in enumerate(items)]


def bodies(messages):
    return [message["Body"] for message in messages]


@contextmanager
def refused(code, match=None, status=400):
    """Expect an error. A star stands for the prefix of Amazon's older codes."""
    with pytest.raises(ClientError, match=match) as raised:
        yield
    answer = raised.value.response
    assert answer["Error"]["Code"] == code.replace("*", "AWS.SimpleQueueService."), answer["Error"]
    assert answer["ResponseMetadata"]["HTTPStatusCode"] == status, answer["Error"]
