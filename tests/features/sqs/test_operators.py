"""Generated steps of an operator between the requests of a client, whose server runs, is suspended or was killed.

The oracle is a model of each message. Nothing finished comes again, nothing accepted vanishes unless a command said so,
and nothing comes early or outlives its retention. Time passes by moving the stored times back, in steps that are much
longer than a run.
"""

import json
import random
import signal
from contextlib import asynccontextmanager
from dataclasses import dataclass

import psutil
import pytest

from streamfw import App
from streamfw.administration import Administration
from streamfw.contracts.store.journals import JournalStore
from streamfw.errors import BrokerRefused
from tests.helpers import eventually

from .kit import Server
from .test_redrive import ended

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("sqs")]
STEP, RECEIVES = 1000, 2
OPEN_TRANSACTIONS = """
select count(*) from pg_stat_activity
where datname = current_database() and backend_type = 'client backend' and pid <> pg_backend_pid()
  and xact_start is not null
"""
PASS_TIME = """
select streamfw.log_admit({log});
update streamfw.log_record set stored_at = stored_at - {by} where log = {log};
update streamfw.log_once set until = until - {by} where log = {log};
update streamfw.sqs_queue set start = start - {by} where log = {log};
update streamfw.message set created_at = created_at - {by}, run_at = run_at - {by}
  where consumer = (select intake from streamfw.log where id = {log});
select streamfw.log_admit({log})"""


@dataclass
class Entry:
    body: str
    sent: int
    due: int
    follows_queue: bool
    stored: int | None = None
    receives: int = 0
    held: dict | None = None


class Trial:
    """`open` has the unfinished messages of the queue, and `letters` the bodies in its dead-letter queue."""

    def __init__(self, seed, operator, server, store, app, connection):
        self.random, self.store, self.app, self.connection = random.Random(seed), store, app, connection
        self.operator, self.server, self.fifo, self.audited = operator, server, seed % 2 == 1, seed % 4 > 1
        self.dead = operator.queue(self.fifo)
        policy = json.dumps({"deadLetterTargetArn": self.dead.arn, "maxReceiveCount": RECEIVES})
        self.attributes = {"RedrivePolicy": policy, "DelaySeconds": 0, "MessageRetentionPeriod": 9500}
        self.queue = operator.queue(self.fifo, **self.attributes)
        self.client = self.queue.on(server)
        self.now, self.open, self.letters, self.recent, self.bodies, self.history = 0, [], [], set(), [], []

    def add(self, body, delay=None):
        due = self.now + (self.attributes["DelaySeconds"] if delay is None else delay)
        self.open.append(Entry(body, self.now, due, delay is None and self.fifo))

    def update(self):
        for entry in self.open:
            if entry.stored is None and entry.due <= self.now:
                entry.stored = self.now
        oldest = self.now - self.attributes["MessageRetentionPeriod"]
        self.open = [one for one in self.open if one.stored is None or one.stored > oldest]

    def new_body(self):
        self.bodies.append(str(len(self.bodies)))
        return self.bodies[-1]

    # -- clients. Each message has its own group, so that none waits for another.

    async def send(self):
        for body in [self.new_body(), self.random.choice(self.bodies[-3:]) if self.fifo else self.new_body()]:
            self.client.send(body, MessageGroupId=f"{body}-{len(self.history)}-{len(self.open)}")
            if not (self.fifo and body in self.recent):
                self.add(body)
            self.recent.add(body)

    async def publish(self):
        body, delay = self.new_body(), self.random.choice([0, 900, 3600])
        await self.app.publish(self.queue.name, body.encode(), delay=delay)
        self.add(body, delay)

    async def receive(self):
        ready = [one for one in self.open if one.stored is not None and one.held is None]
        for entry in [one for one in ready if one.receives >= RECEIVES]:
            self.letters.append(entry.body)
            self.open = [one for one in self.open if one is not entry]
        ready = [one for one in ready if one.receives < RECEIVES]
        got = _all_of(self.client)
        counted = [(one["Body"], int(one["Attributes"]["ApproximateReceiveCount"])) for one in got]
        assert sorted(counted) == sorted((one.body, one.receives + 1) for one in ready)
        ready.sort(key=lambda one: one.stored)  # a body may be there twice
        got.sort(key=lambda one: one["ReceiptHandle"][16:32])  # its address
        for message in got:
            body, count = message["Body"], int(message["Attributes"]["ApproximateReceiveCount"])
            entry = next(one for one in ready if (one.body, one.receives + 1, one.held) == (body, count, None))
            entry.held, entry.receives = message, count
        await self.settle()

    async def settle(self):
        for entry in [one for one in self.open if one.held]:
            if (choice := self.random.randrange(5)) == 0:
                self.client.delete(entry.held)
                self.open = [one for one in self.open if one is not entry]
            elif choice < 4:
                self.client.hide(entry.held, 0)
                entry.held = None

    # -- the operator

    def discard(self):
        """A log that has another group keeps its delayed messages."""
        self.open = [one for one in self.open if self.audited and one.stored is None]
        self.recent.clear()

    async def purge(self):
        self.queue.purge_queue()
        self.discard()

    async def recreate(self):
        self.queue.delete_queue()
        self.operator.queue(self.fifo, self.queue.name.removesuffix(".fifo"), **self.attributes)
        self.discard()

    async def change_attributes(self):
        name, values = self.random.choice([("DelaySeconds", [0, 0, 900]), ("MessageRetentionPeriod", [1500, 9500])])
        self.attributes[name] = self.random.choice(values)
        self.queue.set_queue_attributes(Attributes={key: str(value) for key, value in self.attributes.items()})
        for entry in self.open:
            if entry.follows_queue and entry.stored is None:
                entry.due = entry.sent + self.attributes["DelaySeconds"]
        await self.pass_time(0)

    async def forget(self):
        with pytest.raises(BrokerRefused, match="PurgeQueue"):
            await Administration.of(self.connection).withdraw(self.queue.name, "sqs")

    async def redrive(self):
        self.operator.sqs.start_message_move_task(SourceArn=self.dead.arn)
        assert ended(self.dead) == ("COMPLETED", len(self.letters))
        for body in self.letters:
            self.add(body)
        self.letters = []

    async def pass_time(self, seconds=STEP):
        log = f"(select id from streamfw.log where name = '{self.queue.name}')"
        await self.store.administer(PASS_TIME.format(log=log, by=f"interval '{seconds} s'"))
        self.now += seconds
        if seconds:
            self.recent.clear()

    async def suspend_between_transactions(self):
        """Suspend the server, and say whether it has no lock. Its chores begin at any time. If one runs, resume it."""
        self.server.process.send_signal(signal.SIGSTOP)
        await eventually(lambda: psutil.Process(self.server.process.pid).status() == psutil.STATUS_STOPPED)
        watcher = await self.store.as_superuser().connect()
        try:
            transactions = await watcher.fetchval(OPEN_TRANSACTIONS)
        finally:
            await watcher.close()
        if transactions:
            self.server.process.send_signal(signal.SIGCONT)
        return not transactions

    @asynccontextmanager
    async def server_is(self, state):
        self.history.append(state)
        if state == "killed":
            self.server.kill()
        elif state == "suspended":
            self.client.counts()  # it has written everything
            await eventually(self.suspend_between_transactions)
        try:
            yield
        finally:
            self.server.start() if state == "killed" else self.server.process.send_signal(signal.SIGCONT)

    async def do(self, step):
        self.history.append(step.__name__)
        await step()
        self.update()

    async def play(self, states):
        if self.audited:
            (table,) = await self.connection.log_store.logs(self.queue.name)
            await JournalStore.of(self.connection).open_journal(table.identity, "audit")
        clients = [self.send, self.publish, self.settle, self.receive, self.receive, self.receive]
        steps = [self.purge, self.recreate, self.forget, self.publish, *[self.redrive] * 2]
        steps += [self.change_attributes, self.pass_time] * 4
        for state in states:
            for step in self.send, *self.random.choices(clients, k=3):
                await self.do(step)
            async with self.server_is(state):
                for step in (chosen := self.random.choices(steps, k=2)):
                    await self.do(step)
            # A server keeps a queue's attributes for a second, and with them the `start` that `pass_time` moves.
            if self.change_attributes in chosen or self.pass_time in chosen:
                self.client.list_queue_tags()
        for step in self.receive, *[self.pass_time] * 4, self.receive:
            await self.do(step)
        assert sorted(one["Body"] for one in _all_of(self.dead)) == sorted(self.letters)


def _all_of(queue):
    found = []
    while some := queue.receive():
        found += some
    return found


REPETITIONS = [pytest.param(range(first, first + 8), 20, marks=pytest.mark.repetition) for first in range(4, 100, 8)]


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize(("seeds", "rounds"), [(range(4), 6), *REPETITIONS], ids=str)
async def test_operators_lose_and_repeat_nothing(other, store, tmp_path, seeds, rounds):
    app = App(brokers={"default": store.dsn})
    with Server(tmp_path, "--broker", store.dsn) as server:
        async with app.running(), app.broker().connect() as connection:
            for seed in seeds:
                trial = Trial(seed, other, server, store, app, connection)
                states = trial.random.choices(["running", "suspended"], k=rounds)
                if seed > 2:  # a start takes a second
                    states[trial.random.randrange(rounds)] = "killed"
                try:
                    await trial.play(states)
                except Exception as error:
                    error.add_note(f"seed {seed}: {' '.join(trial.history)}")
                    raise
