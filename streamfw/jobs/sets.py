"""Sets of jobs, and the message that follows each.

Theory of operation
    One transaction of the store has the record of a set, those of its members, and their messages. The open ids of a
    set are the members whose records are open, so a repeated delivery changes nothing.

    After the commit of any end, its process looks whether the set is complete. So the last one always finds that, and
    handlers never lock the set. One transaction then seals the set and publishes its message, and only one process
    succeeds in that. If a process dies before it has looked, the sweep of another one finds the set. See `holding` for
    what follows.

    No id is used twice, because records, marks of an inbox and dead letters can outlast their set. A unique key is one
    more record, which has the set as its tag, and so is removed with it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final
from uuid import UUID

import msgspec

from streamfw.broker import UnitOfWork
from streamfw.brokerkit.store.naming import SET_STORE
from streamfw.codec import JsonCodec
from streamfw.contracts.store.jobs import OPEN, Records
from streamfw.errors import NotRunning, Rejected, Unsupported
from streamfw.message import CONTENT_TYPE, DUE, EXPIRES, Headers, Outgoing, new_message_id
from streamfw.outbox.ownership import Origin
from streamfw.outbox.unit import OutboxUnit
from streamfw.unit_of_work import CURRENT_UNIT
from streamfw.vocabulary.publish_options import PublishOptions
from streamfw.vocabulary.sizes import check_sizes

from .keys import THEN, claim_key, sets_tag
from .kinds import FINALS, SetKey, SetRecord
from .path import JobPath
from .sending import Sender, add_all

logger = logging.getLogger("streamfw")
_UNRECORDED: Final = (
    "publish_all(then=%r): its subscriber keeps no records, so the set never ends, and its records stay for 30 days "
    "more: let the subscriber take Finished, or add the name to Jobs(..)"
)


class _Then(msgspec.Struct):
    """The value of a set's record. `origin`: its publisher. `relayed`: the members have passed an outbox."""

    name: str
    broker: str
    size: int
    value: msgspec.Raw
    origin: Origin | None = None
    relayed: bool = False
    headers: tuple[tuple[str, bytes | None], ...] = ()

    def message(self, key: str, marks: str, cancelled: bool = False) -> Outgoing:
        """Return the message of `Finished`. It is JSON with any codec, because any process may have to make it."""
        body = msgspec.json.encode({"value": self.value, "id": key, "cancelled": cancelled, "marks": marks})
        headers = Headers.of(self.headers).merged({CONTENT_TYPE: "application/json"})
        return Outgoing(name=self.name, body=body, message_id=key + THEN, headers=headers)


def _encoded(value: object, then: str, key: str) -> msgspec.Raw:
    try:
        return msgspec.Raw(JsonCodec().encode([value])[1:-1])
    except Exception as error:
        raise Rejected(f"value= cannot be encoded as JSON: {error}", name=then, message_id=key) from error


class Sets:
    """The sets of one app. Its keeper sets `firing`. `unrecorded`: names at which no subscriber has records."""

    firing: asyncio.Lock

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self.unrecorded: set[str] = set()
        self._warned: set[str] = set()

    def _path(self, broker: str) -> JobPath:
        if broker not in self._sender.paths:
            raise NotRunning(f"a set needs the broker {broker!r}; known are {', '.join(self._sender.paths)}")
        if broker not in self._sender.atomic:
            raise Unsupported(
                f"publish_all: broker {broker!r} has no transaction in common with the records{SET_STORE}"
            )
        return self._sender.paths[broker]

    async def publish(
        self,
        name: str,
        payloads: Iterable[Any],
        then: str,
        value: object,
        unique_key: str | None,
        key_of: Callable[[Any], str | int | UUID | None] | None,
        broker: str,
        options: PublishOptions,
    ) -> str:
        """See `Jobs.publish_all`. Everything is encoded and checked before the first write."""
        path = self._path(self._sender.broker_of(broker, name))
        using = options.pop("using", None)
        broker = self._sender.broker_of(broker, then)
        then_path = self._path(broker)
        unit = None if using is None else path.caller_transaction(using)
        path.note_publish(name, using, unit)
        key = new_message_id()
        messages: list[Outgoing] = []
        headers = Headers(options.get("headers") or ())
        options["headers"] = headers
        for place, payload in enumerate(payloads):
            options["message_id"] = f"{key}.{place}"
            if key_of is not None:
                options["key"] = key_of(payload)
            messages.append(path.one_of_many(name, payload, options, unit))
        plan = _Then(then, broker, len(messages), _encoded(value, then, key))
        plan.headers = tuple(pair for pair in headers.pairs if pair[0] not in (DUE, EXPIRES))  # a deadline of members
        self._check_then(plan, key, then_path)
        plan.origin = then_path.origin
        plan.relayed = self._sender.atomic[broker] is not None
        record = SetRecord.opened(key, name, msgspec.json.encode(plan))

        async with self._sender.transaction(path, unit) as records:
            if not messages and not records.seals:
                record.state = "done"
                record.tag = None
                record.keep = self._sender.keep
            if unique_key is not None:
                claimed = await self._key_to_claim(records, path, unit, name, unique_key)
                key, is_new = await records.claim(SetKey.of(record, claimed))
                if not is_new:
                    return key
                record.key = key
                for place, message in enumerate(messages):
                    message.message_id = f"{key}.{place}"
            await records.add([record.sealed(self._sender.keep) if records.seals and not messages else record])
            if messages:
                await self._send_members(records, path, key, messages)
            else:  # an empty set is complete at once
                then_unit = None if using is None else then_path.caller_transaction(using)
                await self._announce(records, then_path, plan.message(key, ""), then_unit)
        return key

    def _check_then(self, plan: _Then, key: str, path: JobPath) -> None:
        """Raise now if the message that follows the set would be refused. Warn if it would never end the set."""
        largest = plan.message(key, "+" * plan.size)
        check_sizes(largest)
        path.check(largest)
        if plan.name in self.unrecorded and plan.name not in self._warned:
            self._warned.add(plan.name)
            logger.warning(_UNRECORDED, plan.name)

    async def _key_to_claim(
        self, records: Records, path: JobPath, unit: UnitOfWork | None, name: str, unique_key: str
    ) -> str:
        """Return the key of a unique key's record. One that is stored under any address of the broker comes first."""
        claims = [claim_key(address, name, unique_key) for address in await self._sender.addresses(path, unit)]
        stored = await records.read(claims) if len(claims) > 1 else ()
        return stored[0].key if stored else claims[0]

    async def _send_members(self, records: Records, path: JobPath, key: str, messages: list[Outgoing]) -> None:
        await add_all(records, [self._sender.first_record(message, key, None) for message in messages])
        for start in range(0, len(messages), 5000):
            for refusal in filter(None, await path.send_all(messages[start : start + 5000])):
                raise refusal

    async def _announce(self, records: Records, path: JobPath, message: Outgoing, using: UnitOfWork | None) -> None:
        message.using = using
        final = self._sender.waiting(path, message)
        if records.seals:
            final.tag = FINALS
            final.keep = None
        await records.add([final])
        await path.send(message)

    async def sweep(self, names: Iterable[str]) -> None:
        """Send the messages of all complete sets at these names."""
        keys = [key for name in names for key in await self._sender.ledger.records.tagged(sets_tag(name))]
        if keys:
            await self.fire_complete(keys)

    async def fire_complete(self, keys: Sequence[str]) -> None:
        """Send the messages of those of these sets that are complete. Raises the first error after it has tried all."""
        errors: list[Exception] = []
        for key in await self._sender.ledger.records.complete(keys):
            try:
                async with self.firing:
                    await self._fire(key)
            except Exception as error:
                errors.append(error)
        if errors:
            raise errors[0]

    async def _seal(self, records: Records, record: SetRecord) -> bool:
        """Return whether this process is the one that sends the message. A set that was cancelled meanwhile is read
        again by whoever has cancelled it."""
        if records.seals:
            return await records.seal(record.sealed(self._sender.keep), record.state)
        return await records.close(record.key, self._sender.keep, self._sender.keep_open)

    async def _fire(self, key: str) -> None:
        sender = self._sender
        for record in SetRecord.among(await sender.ledger.records.read([key])).values():
            states = await sender.ledger.records.tagged(key)
            if record.tag is None or any(state in OPEN for state in states.values()):
                return  # closed meanwhile, or a member was requeued
            plan = msgspec.json.decode(record.value or b"", type=_Then)
            marks = "".join(["+" if states.get(f"{key}.{place}") == "done" else "-" for place in range(plan.size)])
            # Apps with different brokers may share the store. So the message takes the way of the members.
            path = self._path(plan.broker)
            outbox = sender.atomic[plan.broker]
            if plan.relayed != (outbox is not None) and plan.origin and plan.origin.app != path.origin.app:
                return
            async with sender.transaction(path) as records:
                if await self._seal(records, record):
                    way = None
                    if outbox is not None and plan.relayed and (unit := CURRENT_UNIT.get()) is not None:
                        way = OutboxUnit(outbox, unit, plan.broker, plan.origin, stamped=path.stamps)
                    await self._announce(records, path, plan.message(key, marks, record.state == "cancelled"), way)
