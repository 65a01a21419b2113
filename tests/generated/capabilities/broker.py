"""A broker in this process that behaves as any given `Capabilities` say, and refuses what they do not declare."""

import msgspec

from streamfw.broker import Broker, Capabilities, Connection, DeadLetters, Health
from streamfw.contracts.administration import Administration
from streamfw.errors import BrokerClosed, BrokerRefused, Rejected, TooLarge, Unroutable, Unsupported
from streamfw.message import DEAD_LETTER_HEADERS, ORIGIN, ORIGIN_GROUP, Headers, Message

from .server import Server
from .source import GeneratedSource

NOTHING = Capabilities()


class GeneratedBroker(Broker):
    """`violations` lists the breaches of the contract that the broker saw where it must not raise."""

    process_local = True
    stores_noted_attempts = False

    def __init__(self, url: str = "generated://", *, capabilities: Capabilities = NOTHING) -> None:
        super().__init__(url)
        self.capabilities = capabilities
        self.connection_type = AdministeredConnection if capabilities.dead_letter else GeneratedConnection
        self.server = Server(capabilities)
        self.violations: list[str] = []

    def new_connection(self):
        return self.connection_type(self)

    def cut(self) -> None:
        """Break the connection of every source."""
        for groups in self.server.groups.values():
            for queue in groups.values():
                for member in queue.members:
                    member.cut()


class CountingBroker(GeneratedBroker):
    """Stores the attempts of retries that wait in a process, and promises that."""

    stores_noted_attempts = True

    def exemptions_of(self, subscription):
        return []


class GeneratedConnection(Connection):
    def __init__(self, broker):
        self.broker, self.server, self.capabilities = broker, broker.server, broker.capabilities
        self._sources = []
        self._closed = False

    def require_open(self):
        if self._closed:
            raise BrokerClosed("this connection was closed")

    async def expect(self, subscriptions):
        for name in {one.name for one in subscriptions}:
            self.server.register(name, *(one.group for one in subscriptions if one.name == name))
        return ()

    async def open(self, subscription):
        self.require_open()
        for mistake in self.broker.mistakes(subscription):
            raise BrokerRefused(mistake)
        for absent in self._undeclared(subscription):
            raise Unsupported(f"{subscription!r}: {absent} was not declared")
        self.server.register(subscription.name, subscription.group)
        if subscription.dead_letter is not None:
            self.server.park(subscription.dead_letter)
        self._sources.append(GeneratedSource(self, subscription))
        return self._sources[-1]

    def _undeclared(self, subscription):
        can, permits = self.capabilities, subscription.permits
        if subscription.ordered_by not in (None, *can.ordered_by):
            yield "this order"
        if subscription.transactional and not can.transactions:
            yield "a transaction"
        if permits is not None and permits.total is not None and "group" not in can.limits:
            yield "a limit of the group"
        if permits is not None and permits.by_key and "key" not in can.limits:
            yield "a limit by key"

    async def publish(self, messages):
        self.require_open()
        return [self.refusal(message) or self._route(message) for message in messages]

    def refusal(self, message):
        can, where = self.capabilities, {"name": message.name, "message_id": message.message_id}
        if can.max_body is not None and len(message.body) > can.max_body and not message.stored:
            return TooLarge(f"the limit is {can.max_body} bytes", **where)
        if message.delay and can.delay is None:
            return Rejected("delays were not declared", **where)
        if any(value is None for _, value in message.headers.pairs):
            return Rejected("a header needs a value", **where)
        return None

    def _route(self, message):
        if self.server.route(message):
            return None
        return Unroutable("nobody has subscribed", name=message.name, message_id=message.message_id)

    async def check(self):
        self.require_open()
        return Health(True)

    async def close(self):
        for source in self._sources:
            await source.close()
        self._closed = True


class AdministeredConnection(Administration, GeneratedConnection):
    """A broker that moves dead letters must also show them."""

    async def queues(self, subscriptions=()):
        raise Unsupported("this broker cannot count its messages")

    async def peek(self, subscription, limit=100):
        raise Unsupported("this broker cannot show its messages")

    async def withdraw(self, name, group):
        queue = self.server.groups.get(name, {}).pop(group, None)
        return 0 if queue is None else len(queue.entries)

    async def dead_letters(self, name):
        self.require_open()
        return GeneratedDeadLetters(self.server, name)


class GeneratedDeadLetters(DeadLetters):
    def __init__(self, server, name):
        self._server, self._name = server, name

    def _found(self, message_ids):
        every = [(queue, entry) for queue in self._server.queues(self._name) for entry in queue.entries]
        return [one for one in every if message_ids is None or one[1].message.message_id in message_ids]

    async def list(self, limit=100):
        letters = [entry.message for _, entry in self._found(None)[:limit]]
        return [
            Message(name=one.name, body=one.body, message_id=one.message_id, key=one.key, raw_headers=one.headers)
            for one in letters
        ]

    async def requeue(self, message_ids=None):
        for _, entry in self._found(message_ids):
            headers = entry.message.headers
            own = Headers.of(tuple(pair for pair in headers.pairs if pair[0] not in DEAD_LETTER_HEADERS))
            message = msgspec.structs.replace(entry.message, name=headers[ORIGIN], headers=own)
            self._server.groups[message.name][headers[ORIGIN_GROUP]].add(self._server.entry_of(message))
        return await self.purge(message_ids)

    async def purge(self, message_ids=None):
        found = self._found(message_ids)
        for queue, entry in found:
            del queue.entries[entry]
        return len(found)
