"""An operator works on a shared group between writes, while its subscriber runs, is behind, or is stopped.

Nothing finished comes again unless a seek or a requeue asked for it. Nothing accepted vanishes unless a command said
so. Nothing comes early, or after its retention. A second group on the same log notices none of the first one's steps.
"""

import random
import secrets
import time
from collections import Counter
from contextlib import AsyncExitStack
from datetime import timedelta

from aiokafka.admin import AIOKafkaAdminClient

from streamfw import App, DeadLetter, Retry, Shared, subscriber
from streamfw.administration import Administration
from streamfw.errors import BrokerRefused
from streamfw.testing.conformance._kit import outgoing
from streamfw_kafka import KafkaBroker, Topic
from streamfw_postgres import Log, PostgresBroker
from streamfw_postgres.log.open_log import OpenLog
from tests.helpers import eventually

from .plan import fault_plan

WEIGHTS = {"forget": 3, "purge": 2, "recreate": 1, "seek": 2, "requeue": 4, "change": 6}
DELAY = 0.3


class Account:
    """The messages that one group must get, and how often it may get each."""

    def __init__(self):
        self.owed, self.allowed, self.unexpected, self.handled = set(), Counter(), [], 0

    def expect(self, numbers, owed=True):
        self.allowed.update(numbers)
        self.owed.update(numbers if owed else ())

    def finish(self, number):
        self.handled += 1
        self.owed.discard(number)
        self.allowed[number] -= 1
        if self.allowed[number] < 0:
            self.unexpected.append(number)

    def discard(self, surely, but=()):
        for number in self.owed.difference(but) if surely else ():
            self.allowed[number] = 0
        self.owed.clear()


class Operator:
    """The steps on a log table. `stored` has the numbers in the log, once more for each requeue."""

    def __init__(self, dsn, url, chance):
        self.dsn, self.url, self.chance = dsn, url, chance
        self.name = f"operated-{secrets.token_hex(5)}"
        self.group, self.other = f"{self.name}-first", f"{self.name}-second"
        self.accounts = {self.group: Account(), self.other: Account()}
        self.apps, self.stored, self.due, self.early, self.failed, self.trace = {}, [], {}, [], set(), []
        self.shared, self.behind, self.published = True, False, 0

    def brokers(self):
        return {"default": PostgresBroker(self.dsn, auto_migrate=True, poll=0.1)}

    def source(self, group):
        log = Shared(Log(self.name, partitions=2, keep=timedelta(days=1)))
        return log if self.shared or group == self.other else self.name

    def app(self, group):
        @subscriber(self.source(group), group=group, attempts=None, workers=4)
        async def handle(number: int) -> DeadLetter | None:
            if time.time() < self.due.get(number, 0):
                self.early.append(number)
            if group == self.group and self.behind and number % 3 == 0:
                raise Retry(0.1)
            self.accounts[group].finish(number)
            if group == self.other or number % 5 or number in self.failed:
                return None
            self.failed.add(number)
            return DeadLetter("once")

        return App(handle, name="default", brokers=self.brokers())

    async def start(self, group):
        if group not in self.apps:
            stack = AsyncExitStack()
            self.apps[group] = stack, await stack.enter_async_context(self.app(group).running())

    async def stop(self, group):
        if group in self.apps:
            await self.apps.pop(group)[0].aclose()

    async def catch_up(self, group, but=lambda number: False):
        await self.start(group)
        owed = self.accounts[group].owed
        await eventually(lambda: all(map(but, owed)), message="lost")

    async def enter(self, state):
        self.behind = state != "running"
        if state == "stopped":
            await self.stop(self.group)
        else:
            await self.catch_up(self.group, lambda number: self.behind and number % 3 == 0)

    async def write(self, admin):
        numbers = range(self.published, self.published + self.chance.randint(3, 12))
        delay = DELAY if self.url is None and self.chance.random() < 0.2 else 0.0
        self.due |= dict.fromkeys(numbers if delay else (), time.time() + delay)
        self.published, self.stored = numbers.stop, [*self.stored, *numbers]
        for account in self.accounts.values():
            account.expect(numbers)
        assert not any(await admin.publish([outgoing(self.name, b"%d" % n, key=str(n), delay=delay) for n in numbers]))

    async def is_known(self, admin):
        return {
            one.group for one in await Administration.of(admin).queues() if one.name == self.name
        } >= self.accounts.keys()

    # -- the steps

    async def forget(self, admin):
        if self.group in self.apps and self.shared:
            try:
                await Administration.of(admin).withdraw(self.name, self.group)
            except BrokerRefused:
                return
            raise AssertionError("a running group was forgotten")
        await self.stop(self.group)
        await Administration.of(admin).withdraw(self.name, self.group)
        self.accounts[self.group].discard(surely=True, but=self.due)
        await self.start(self.group)

    async def purge(self, admin):
        await self.catch_up(self.other)
        await self.empty(admin)
        self.accounts[self.group].discard(surely=self.shared and self.group not in self.apps)
        self.stored = []

    async def empty(self, admin):
        (table,) = await admin.log_store.logs(self.name)
        if self.chance.random() < 0.5:
            return await table.purge()
        await OpenLog(table).locate("latest")
        await table.fetch("update {schema}.log_record set stored_at = stored_at - interval '2 days' where log = $1")
        return await table.trim()

    async def recreate(self, admin):
        for group, account in self.accounts.items():
            await self.stop(group)
            await Administration.of(admin).withdraw(self.name, group)
            account.discard(surely=True)
        await Administration.of(admin).withdraw(self.name, "streamfw.log")
        self.stored = []
        await self.start(self.other)
        await self.start(self.group)

    async def seek(self, admin):
        if not self.shared:
            await self.change(admin)
        await self.start(self.group)
        app, account = self.apps[self.group][1], self.accounts[self.group]
        account.expect(self.stored, owed=False)
        before = Counter(account.allowed)
        await app.seek(app.build().subscribers[0].declaration.handler, "earliest")
        account.owed.update(number for number in self.stored if account.allowed[number] == before[number])

    async def requeue(self, admin):
        await eventually(lambda: self.is_known(admin))
        letters, account = await Administration.of(admin).dead_letters(f"{self.name}.dead"), self.accounts[self.group]
        found = await letters.list(1000)
        numbers = [int(one.body) for one in found]
        account.expect(numbers)
        self.stored += numbers if self.shared or self.url else []
        assert await letters.requeue([one.message_id for one in found]) == len(found)

    async def change(self, admin):
        """Follow the manual's steps between a queue and a log."""
        self.behind = False
        await self.catch_up(self.group)
        await self.stop(self.group)
        await Administration.of(admin).withdraw(self.name, self.group)
        self.shared = not self.shared
        await self.start(self.group)
        await self.write(admin)


class KafkaOperator(Operator):
    """The steps on a topic. The second group is a consumer group."""

    def brokers(self):
        kafka = KafkaBroker(self.url, create_topics=True, partitions=2, heartbeat=0.1)
        return {"default": kafka, "db": super().brokers()["default"]}

    def source(self, group):
        return Shared(Topic(self.name), store="db") if self.shared and group == self.group else self.name

    async def forget(self, admin):
        if not self.shared:  # a consumer group that is forgotten begins again, as everywhere on Kafka
            await self.change(admin)
        admin.listed_groups.clear()
        if self.chance.random() < 0.5:  # with --app
            await Administration.of(admin).queues(
                [one.subscription for one in self.app(self.group).build().subscribers]
            )
        await super().forget(admin)

    async def empty(self, admin):
        await admin.cluster.delete_records(await admin.cluster.topic_ends(self.name))

    async def recreate(self, admin):
        await self.stop(self.other)
        if not self.shared:
            await self.stop(self.group)
        client = AIOKafkaAdminClient(bootstrap_servers=list(admin.settings.bootstrap))
        await client.start()
        await client.delete_topics([self.name])
        await client.close()

        async def deleted():
            positions = [await admin.cluster.committed_offsets(group) for group in self.accounts]
            return not any(positions) and not await admin.cluster.partitions(self.name, fresh=True)

        await eventually(deleted)
        await admin.cluster.create_topic(self.name)
        for account in self.accounts.values():
            account.discard(surely=False)
        self.stored = []
        await self.start(self.other)
        await self.start(self.group)

    async def change(self, admin):
        await self.stop(self.group)
        await self.write(admin)
        self.shared = not self.shared
        await self.start(self.group)


async def operated_group(dsn, kafka_url, seed, steps):
    """Return the counts for the soak. Without `kafka_url`, the log is a table. Fails if the oracle objects."""
    chance = random.Random(seed)
    run, plan = (KafkaOperator if kafka_url else Operator)(dsn, kafka_url, chance), fault_plan(WEIGHTS, steps, chance)
    async with run.brokers()["default"].connect() as admin:
        try:
            for group in run.accounts:
                await run.start(group)
            for step in plan:
                state = chance.choice(["running", "behind", "stopped"])
                run.trace.append((run.published, "shared" if run.shared else "plain", state, step))
                await run.enter(state)
                await run.write(admin)
                await run.enter(state)
                await getattr(run, step)(admin)
                assert not (run.early or any(one.unexpected for one in run.accounts.values()))
            run.behind = False
            await run.write(admin)
            for group in run.accounts:
                await run.catch_up(group)
            assert not (run.early or any(one.unexpected for one in run.accounts.values()))
        except BaseException as error:
            facts = [(sorted(one.owed), one.unexpected) for one in run.accounts.values()]
            error.add_note(f"seed {seed}: (owed, unexpected) {facts}, early {run.early}, after {run.trace[-8:]}")
            raise
        finally:
            for group in run.accounts:
                await run.stop(group)
    return {
        "operator_steps": dict(Counter(plan)),
        "published": run.published,
        "handled": run.accounts[run.group].handled,
    }
