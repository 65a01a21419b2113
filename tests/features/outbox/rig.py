"""A model of the store that relays share, and the answers of a broker."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

from streamfw.contracts.administration import Administration
from streamfw.contracts.store.relays import HeldRows, KnownRelay, RelayRegistry, RelayStore
from streamfw.errors import Blocked, BrokerRefused, BrokerUnavailable, Rejected, Unavailable, Unroutable
from streamfw.errors.publishes import with_cause
from streamfw.message import Message, Outgoing
from streamfw.outbox.outbox import row_of
from streamfw.outbox.ownership import Origin
from streamfw.outbox.routing import queue_of_address
from tests.features.inbox.rig import spied
from tests.virtual_time import now


class Full(Blocked):
    of_queue = True


class NoRight(BrokerRefused):
    of_rights = True


FULL = Full("full")
NO_RIGHT = with_cause(Rejected("no right"), NoRight())
UNHEARD = Unroutable("unheard")
OUTAGE = Unavailable("outage")
AWAY = BrokerUnavailable("away")

COMMON = "outbox.default"
SHOP = KnownRelay("shop", "kafka://a", since=1.0)
BANK = KnownRelay("bank", "kafka://b", since=1.0)


@asynccontextmanager
async def running(component):
    """Run a component, which must end as soon as it is stopped."""
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(component.run())
        await asyncio.sleep(0.1)
        yield
        component.stopping = True
        component.stop()
        await asyncio.wait_for(task, 0.01)


def queue(relay):
    return queue_of_address(COMMON, relay)


def origin(relay):
    return Origin(relay.app, relay.target, relay.group)


def outgoing(text, **fields):
    """The message "ak1" has the name "a" and the key "k". "a-1" has no key."""
    return Outgoing(name=text[0], key=text[1].strip("-") or None, message_id=text, body=b"1", **fields)


def stored(one):
    return Message(
        name=one.name, body=one.body, message_id=one.message_id, key=one.key, timestamp=now(), raw_headers=one.headers
    )


def rows(texts, of=SHOP, **fields):
    of = origin(of) if isinstance(of, KnownRelay) else of
    return [stored(row_of(outgoing(text, **fields), "default", of)) for text in texts.split()]


def ids(messages):
    return " ".join(one.message_id for one in messages)


@Administration.register
class Store(RelayStore, RelayRegistry, HeldRows):
    """`others`: the relays beside the one of the test."""

    def __init__(self, *others):
        self.others = list(others)
        self.rows = {}
        self.turns = {}
        self.announced = []
        self._ids = count(1)
        self._uncommitted = []
        spied(self, "look", "publish", "take_turn")

    def put(self, queue, messages):
        for message in messages:
            message.name = queue
            self.rows[next(self._ids)] = message

    def waiting(self, queue):
        return [row for row in self.rows.values() if row.name == queue]

    def relays(self):
        return self

    def held(self):
        return self

    async def announce(self, queue, relay, seconds):
        self.announced.append(seconds)

    async def look(self, queue):
        return self.others, list(dict.fromkeys(row.name for row in self.rows.values() if ".to-" in row.name))

    async def find(self, queues, keys):
        return [(row.key, row.name) for row in self.rows.values() if row.name in queues and row.key in keys]

    async def move(self, source, destination):
        for row in self.waiting(source):
            row.name = destination

    async def peek(self, subscription, limit):
        return self.waiting(subscription.name)[:limit] if subscription.group == "relay" else []

    async def listed(self, targets):
        prefixes = tuple(f"{target}." for target in targets)
        return [(row_id, row.name, row.key) for row_id, row in self.rows.items() if row.name.startswith(prefixes)]

    async def oldest(self, targets, limit, without):
        return [row for row in await self.listed(targets) if row[1] not in without]

    async def counted(self, queues, after):
        new = [(row.name, row_id) for row_id, row in self.rows.items() if row_id > after]
        ids = {queue: [row_id for name, row_id in new if name == queue] for queue in queues}
        return [(queue, len(row_ids), max(row_ids)) for queue, row_ids in ids.items() if row_ids]

    async def held_keys(self, queues, keys):
        held = {row.key for row in self.rows.values() if row.name in queues}
        return [key for key in keys if key in held]

    async def read(self, ids):
        return {one: self.rows[one] for one in ids if one in self.rows}

    async def remove(self, ids):
        for one in ids:
            del self.rows[one]

    async def take_turn(self, name, token, seconds):
        holder, until = self.turns.get(name, (token, 0))
        if holder != token and until > now():
            return False
        self.turns[name] = token, now() + seconds
        return True

    @asynccontextmanager
    async def transaction(self):
        self._uncommitted = []
        yield self

    async def publish(self, messages):
        assert all(one.stored for one in messages)
        self._uncommitted += sorted(messages, key=lambda one: one.name)  # the order holds only within a queue
        return [None] * len(messages)

    async def finish(self, outcome):
        for one in self._uncommitted:
            self.put(one.name, [stored(one)])
