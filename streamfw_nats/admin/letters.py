"""Dead letters, which are the messages at one subject of a stream."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Final

from streamfw.administration import DeadLetters
from streamfw.brokerkit import ONLY_FOR, Headers, Message, NotPutBack, Outgoing, only_for, original_headers
from streamfw.message import ORIGIN, ORIGIN_GROUP
from streamfw_nats.consume.delivery import ORIGIN_CONSUMER
from streamfw_nats.group import Group, Marks, Write
from streamfw_nats.jetstream import JetStream
from streamfw_nats.names import durable_of, name_and_group, name_mistake
from streamfw_nats.publisher import Publisher
from streamfw_nats.topology import Topology

_PORTION: Final = 100
_MOST_SKIPPED: Final = 20_000  # sequences, which fit into one value of the bucket
_REMEDY = "purge it, or publish it again, which reaches every group"


class NatsDeadLetters(DeadLetters):
    """See `DeadLetters`. A requeue publishes to the original subject, with a header that makes other groups skip it."""

    def __init__(self, jetstream: JetStream, topology: Topology, publisher: Publisher, name: str) -> None:
        self._jetstream = jetstream
        self._topology = topology
        self._publisher = publisher
        self._name = name
        self._stream = ""

    async def _portions(
        self, ids: Sequence[str] | None, size: int = _PORTION
    ) -> AsyncGenerator[dict[int, Message], None]:
        """Yield the letters by their sequences, without those that are added meanwhile."""
        self._stream = "" if name_mistake(self._name) else await self._topology.find(self._name) or ""
        info = await self._jetstream.stream(self._stream) if self._stream else None
        wanted = None if ids is None else set(ids)
        portion = {}
        async with aclosing(
            self._jetstream.scan(self._stream, [self._name], 0, info.state.last_seq if info else 0)
        ) as scan:
            async for stored in scan:
                letter = stored.message(self._stream)
                if wanted is None or letter.message_id in wanted:
                    portion[stored.seq] = letter
                if len(portion) >= size:
                    yield portion
                    portion = {}
        yield portion

    async def _delete(self, sequences: Sequence[int]) -> int:
        bodies = [{"seq": sequence, "no_erase": True} for sequence in sequences]
        return await self._jetstream.change(f"STREAM.MSG.DELETE.{self._stream}", *bodies) if bodies else 0

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`."""
        async with aclosing(self._portions(None, limit)) as portions:
            return [*(await anext(portions)).values()][:limit]

    async def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        async with aclosing(self._portions(None)) as portions:
            async for portion in portions:
                yield [*portion.values()]

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`."""
        return sum([await self._delete([*portion]) async for portion in self._portions(message_ids)])

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`."""
        done = 0
        problems: Sequence[str] = []
        async for portion in self._portions(message_ids):
            by_origin: dict[tuple[str, str], dict[int, Message]] = {}
            for sequence, letter in portion.items():
                name = letter.headers.get(ORIGIN, "")
                group = letter.headers.get(ORIGIN_GROUP, "")
                durable = letter.headers.get(ORIGIN_CONSUMER) or durable_of(name, group)
                by_origin.setdefault((name, durable), {})[sequence] = letter
            for (name, durable), letters in by_origin.items():
                left = await self._put_back(name, durable, letters)
                done += len(letters) - len(left)
                problems = [*problems, *left]
        if problems:
            raise NotPutBack(
                f"{len(problems)} dead letters stay at {self._name!r}; the first, because {problems[0]}", done
            )
        return done

    async def _put_back(self, name: str, durable: str, letters: dict[int, Message]) -> Sequence[str]:
        """Return the reason for each letter that stays."""
        stream = None if name_mistake(name) else await self._topology.find(name)
        durables = await self._topology.readers(stream, name) if stream else []
        readers = {one: Group(self._jetstream, stream or "", one) for one in durables}
        if readers.pop(durable, None) is None:
            return [f"its group was removed, or it comes from another client: {_REMEDY}"] * len(letters)
        for reader in readers.values():
            if (
                name_and_group(reader.durable) is None
                and not await reader.keys("*")
                and not await reader.keys("member.*")
            ):
                return [f"{reader}, which streamfw does not read, would get it too: {_REMEDY}"] * len(letters)
        await self._delete([0])  # no letter has this sequence, but a missing right must show before copies are sent
        copies = [_copy(letter, name, durable) for letter in letters.values()]
        results = await self._publisher.publish(copies)
        stored_at = {letter: copy for letter, copy in zip(letters, results, strict=True) if isinstance(copy, int)}
        await self._delete([*stored_at])
        for reader in readers.values():  # so that their status does not count the copies
            skipped = [*(await reader.marks("skipped")).value.sequences, *stored_at.values()]
            await reader.write([Write("skipped", Marks(skipped[-_MOST_SKIPPED:]))])
        return [str(error) for error in results if not isinstance(error, int)]


def _copy(letter: Message, name: str, durable: str) -> Outgoing:
    pairs = tuple(pair for pair in original_headers(letter.headers).pairs if pair[0] != ORIGIN_CONSUMER)
    headers = Headers.of(pairs).merged({ONLY_FOR: only_for(name, durable)})
    return Outgoing(
        name=name, body=letter.body, message_id=letter.message_id, key=letter.key, headers=headers, stored=True
    )
