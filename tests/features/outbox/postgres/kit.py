"""A target that records, and apps that store for it."""

from streamfw import App, Backoff
from streamfw.errors import Unroutable
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from streamfw.outbox import Outbox
from streamfw_postgres import PostgresBroker


class Target(MemoryBroker):
    """Accepts messages and delivers none. The name "nowhere" has no receiver until `mended`."""

    def __init__(self, name):
        super().__init__(f"memory://{name}")
        self.got, self.refused, self.mended, self.refusal = [], set(), False, Unroutable

    @property
    def numbers(self):
        return [int(one.body) for one in self.got]

    def new_connection(self):
        return TargetConnection(self, self._store)

    def answer(self, message):
        if message.name == "nowhere" and not self.mended:
            self.refused.add(message.message_id)
            return self.refusal("no receiver", name=message.name, message_id=message.message_id)
        return self.got.append(message)


class TargetConnection(MemoryConnection):
    async def publish(self, messages):
        return [self._broker.answer(one) for one in messages]


def brokers(url, target):
    store = {"db": PostgresBroker(url, poll=0.05, auto_migrate=True)}
    return store if target is None else {"default": target, **store}


def app_of(url, target, name=None, **options):
    outbox = Outbox("db", **{"backoff": Backoff(first=0.05, max=0.2), **options})
    return App(name=name, brokers=brokers(url, target), outbox=outbox)


async def store(app, sql, numbers, name="sold", key_of=lambda number: "k", **options):
    async with sql.transaction():
        answers = await app.publish_many(name, numbers, key_of=key_of, using=sql, **options)
    assert all(isinstance(one, str) for one in answers), answers


def empty(sql, table="message"):
    return lambda: sql.fetchval(f"select count(*) = 0 from streamfw.{table}")
