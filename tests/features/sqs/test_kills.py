"""Two servers and their database are killed and suspended while boto3 uses a FIFO queue."""

import itertools
import random
import signal
import time
from collections import defaultdict

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from tests.helpers import eventually_blocking, worked_off

from .kit import Server, entries

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("sqs")]


class Traffic:
    """Each sender numbers the messages of its groups. Failed requests are repeated on either server."""

    def __init__(self, servers):
        self.queue = servers[0].queue(fifo=True, VisibilityTimeout=3)
        self.servers = itertools.cycle(servers)
        self.sent, self.deleted = defaultdict(int), set()
        self.received = defaultdict(dict)  # the sequence number of each message, by group
        self.sending = self.running = True

    def call(self, method, *arguments, **options):
        while self.running:
            try:
                return getattr(self.queue.on(next(self.servers)), method)(*arguments, **options)
            except ClientError as error:
                if error.response["Error"]["Code"] != "ServiceUnavailable":
                    raise
            except BotoCoreError:
                pass
            time.sleep(0.02)
        return None

    def send(self, sender, pause):
        for group in itertools.cycle([f"{sender}{number}" for number in range(10)]):
            if not self.sending:
                return
            self.call("send", *[f"{group} {self.sent[group] + n}" for n in range(10)], MessageGroupId=group)
            self.sent[group] += 10
            time.sleep(pause)

    def receive(self):
        gone = set()  # deleted before this thread's next request
        while self.running:
            if not (messages := self.call("receive", WaitTimeSeconds=1)):
                continue
            for message in messages:
                (group, number), sequence = message["Body"].split(), message["Attributes"]["SequenceNumber"]
                assert message["Body"] not in gone, "a deleted message came back"
                assert int(number) <= len(self.received[group]), "a message was skipped"
                assert self.received[group].setdefault(number, sequence) == sequence, "a message was stored twice"
            handles = entries({"ReceiptHandle": one["ReceiptHandle"]} for one in messages)
            if answer := self.call("delete_message_batch", Entries=handles):
                done = [messages[int(one["Id"])]["Body"] for one in answer["Successful"]]
                gone.update(done)
                self.deleted.update(done)


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("rounds", "pause"), [(1, 0.1), pytest.param(20, 0.01, marks=pytest.mark.repetition)])
async def test_nothing_is_lost_doubled_or_reordered(own_durable_postgres, tmp_path, threads, rounds, pause):
    postgres, chance = own_durable_postgres, random.Random(rounds)
    arguments = tmp_path, "--broker", postgres.facts.dsn

    def deleted():
        for task in tasks:
            if task.done():
                task.result()
        return len(traffic.deleted)

    def progress():
        goal = deleted() + chance.randrange(20, 100)
        eventually_blocking(lambda: deleted() > goal)

    with Server(*arguments) as first, Server(*arguments) as second:
        traffic = Traffic([first, second])
        senders = [threads.submit(traffic.send, name, pause) for name in "ab"]
        tasks = senders + [threads.submit(traffic.receive) for _ in range(4)]
        try:
            for _ in range(rounds):
                victim, survivor = chance.sample([first, second], 2)
                progress()
                victim.kill()
                progress()
                victim.start()
                progress()
                survivor.process.send_signal(signal.SIGSTOP)
                traffic.queue.on(victim).receive(VisibilityTimeout=0)  # it holds no lock
                survivor.process.send_signal(signal.SIGCONT)
                progress()
                postgres.kill()
                postgres.start()
            progress()
            traffic.sending = False
            for sender in senders:
                sender.result()
            await worked_off(lambda: sum(traffic.sent.values()) - deleted())
            assert [traffic.call("counts") for _ in range(2)] == [(0, 0, 0)] * 2
        finally:
            traffic.sending = traffic.running = False
    assert {group: len(numbers) for group, numbers in traffic.received.items()} == traffic.sent
    assert not any("disagree" in log.read_text() for log in tmp_path.glob("*.log"))
    print(f"{deleted():,} messages, {3 * rounds} faults")
