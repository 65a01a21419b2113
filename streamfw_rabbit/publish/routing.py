"""Finds out where a name leads: to the exchange with that name, or else to the queue, unless that is a group's.

Publishing to an exchange that does not exist closes the channel, with everything that is under way on it. So each name
is looked up before the first publish.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final

import msgspec

from streamfw.contracts.broadcasts import is_broadcast
from streamfw.errors import (
    Blocked,
    BrokerClosed,
    BrokerError,
    PublishError,
    Rejected,
    Unavailable,
    Unroutable,
)
from streamfw.message import Outgoing
from streamfw.util.conversions import exact_text
from streamfw_rabbit.amqp.channel import Properties
from streamfw_rabbit.amqp.message_headers import FROM
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import AccessRefused, NotFound, TopologyMismatch
from streamfw_rabbit.settings import Settings
from streamfw_rabbit.topology.declarations import delays_of, is_group_queue, mark_of
from streamfw_rabbit.topology.keeper import QueueKeeper
from streamfw_rabbit.topology.namesakes import publisher_warning
from streamfw_rabbit.topology.queue import EXCHANGE_NAME, name_mistake
from streamfw_rabbit.topology.retry_queues import LONGEST, Ladder
from streamfw_rabbit.topology.server_versions import GUARDED_LOOKUPS

log = logging.getLogger("streamfw.rabbit")

REPLY_TO: Final = "amq.rabbitmq.reply-to"
_REPLIES: Final = (f"{REPLY_TO}.", "amq.direct.reply-to.")  # the second is LavinMQ's
_TRUSTED: Final = 10.0  # seconds until a name that leads to a queue is looked up again
_NAMES: Final = 10_000  # limit of remembered names


class Route(msgspec.Struct):
    """The destination of a name.

    - `key`: the routing key (None: the message's own).
    - `until`: how long this is valid (loop time).
    - `delays`: the retry queues for delayed messages.
    - `silent`: messages to this name are not being confirmed.
    - `refusal`: the server's answer if an exchange of this name, should it exist, may not be written to.
    """

    exchange: str
    key: str | None = None
    until: float = float("inf")
    mandatory: bool = True
    delays: Ladder | None = None
    silent: bool = False
    refusal: str = ""


def failure(kind: type[PublishError], message: Outgoing, text: str) -> PublishError:
    """Return an error for one message."""
    return kind(text, name=message.name, message_id=message.message_id)


class Routing:
    """The names that were published to. `asking` is the connection for lookups."""

    def __init__(
        self,
        asking: ConnectionSupervisor,
        publishing: ConnectionSupervisor,
        settings: Settings,
        keeper: QueueKeeper,
    ) -> None:
        self._publishing = publishing
        self._keeper = keeper
        self._off = settings.declare == "off"
        self._asking = asking
        self._declares = settings.declare == "declare"
        self.known: dict[str, Route] = {}
        self._finding: dict[str, asyncio.Task[Route | PublishError]] = {}
        self._loop = asyncio.get_running_loop()

    def learn(self, exchange: str) -> None:
        """Note that we have just declared this exchange."""
        self.known[exchange] = Route(exchange)

    async def find(self, message: Outgoing, deadline: float) -> Route:
        """Look up an unknown name. Calls for the same name share one lookup."""
        name = exact_text(message.name)  # aiormq would ask for the `str` of an enum's member
        if name.startswith(_REPLIES):
            return Route("", name, mandatory=False)
        if (mistake := name_mistake(name, EXCHANGE_NAME)) is not None:
            raise failure(Rejected, message, mistake)
        task = self._finding.get(name)
        if task is None:
            task = self._asking.tasks.call("looking up a name", self._find(name, deadline))
            self._finding[name] = task
            task.add_done_callback(lambda _: self._finding.pop(name))
        await asyncio.wait({task})
        if task.cancelled():
            raise BrokerClosed("the connection to RabbitMQ was closed")
        found = task.result()
        if isinstance(found, PublishError):
            raise failure(type(found), message, str(found)) from found.__cause__
        return found

    async def _find(self, name: str, deadline: float) -> Route | PublishError:
        loop = self._loop
        while True:
            try:
                await self._keeper.declare_on_demand(name)
                route = await self._look_up(name, deadline)
            except TimeoutError:
                kind = Unavailable if self._publishing.blocked_since is None else Blocked
                return kind(f"looking for exchange {name!r} took too long: {self._publishing.describe()}")
            except BrokerClosed:
                raise
            except BrokerError as error:
                if not error.transient or loop.time() >= deadline:
                    refused = Unavailable(str(error))
                    refused.__cause__ = error
                    return refused
                await asyncio.sleep(0.05)
                continue
            if route is None:
                return Unroutable(
                    f"it has no subscriber. The queue {name!r} belongs to a group of {name.rpartition('.')[0]!r}, as "
                    f"the exchange {mark_of(name)!r} shows: publish to that name"
                )
            if len(self.known) >= _NAMES:
                del self.known[next(iter(self.known))]
            self.known[name] = route
            return route

    async def _look_up(self, name: str, deadline: float) -> Route | None:
        """Return None if the name would only lead to the queue of a group."""
        connection = await self._asking.connected(max(0.0, deadline - self._loop.time()))
        may_ask = not self._off or connection.server_version < GUARDED_LOOKUPS
        try:
            route = await self._to_exchange(name, deadline, may_ask)
        except NotFound:
            route = Route("", name, until=self._loop.time() + _TRUSTED)
        if not route.exchange and may_ask and await is_group_queue(self._asking, name):
            return None
        if route.exchange and not self._off and (warning := await publisher_warning(self._asking, name)):
            log.warning("%s", warning)
        return route

    async def _to_exchange(self, name: str, deadline: float, may_ask: bool) -> Route:
        """Raises `NotFound` if there is no exchange of this name."""
        doing = f"looking for exchange {name!r}"
        if self._declares and is_broadcast(name):  # or each publish before the first listener would need a lookup
            with suppress(AccessRefused):
                async with self._asking.declarations(doing) as channel:
                    await channel.exchange_declare(name, exchange_type="fanout", durable=True)
                return Route(name)
        if may_ask:
            with suppress(AccessRefused):
                async with self._asking.declarations(doing) as channel:
                    await channel.exchange_declare(name, passive=True)
                return Route(name)
        # A publish that is rolled back reaches no queue, and needs only the right that the real one needs.
        try:
            async with asyncio.timeout_at(deadline), self._publishing.declarations(doing) as channel:
                await channel.publish_and_roll_back(name)
        except AccessRefused as error:
            if "access to topic" not in str(error):  # that is about the key, in an exchange that exists
                return Route("", name, until=self._loop.time() + _TRUSTED, refusal=str(error))
        return Route(name)

    async def delayed(self, message: Outgoing, route: Route, key: str, properties: Properties) -> tuple[str, str]:
        """Return exchange and routing key that deliver the message later to its destination."""
        if not self._declares:
            raise failure(
                Rejected, message, f"delay={message.delay}: it needs queues, and declare= forbids to make them"
            )
        if message.delay > LONGEST:
            raise failure(Rejected, message, f"delay={message.delay}: {LONGEST} seconds is the most")
        if route.delays is None:
            route.delays = delays_of(route.exchange, message.name)
        try:
            way = await route.delays.way(self._asking, message.delay, self._keeper.keep)
        except NotFound as error:
            raise failure(Unroutable, message, f"delay={message.delay}: there is no queue {message.name!r}") from error
        except TopologyMismatch as error:
            text = (
                f"delay={message.delay}: {message.name!r} is an exchange that routes by keys, which the pause takes "
                "the place of; publish it to the name of a queue, or without delay="
            )
            raise failure(Rejected, message, text if error.argument == "type" else str(error)) from error
        except BrokerClosed:
            raise
        except BrokerError as error:
            kind = Unavailable if error.transient else Rejected
            raise failure(kind, message, f"delay={message.delay}: {error}") from error
        table = properties.raw_headers
        properties.raw_headers = {**(table if isinstance(table, dict) else {}), FROM: [route.exchange, key]}
        return way
