"""Finds and removes the delayed and unique messages that wait in the store of an app, once for all groups."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol, runtime_checkable

from msgspec.structs import replace

from streamfw.broker import Subscription
from streamfw.contracts.administration import Administration, Discarding, Portion, Removal
from streamfw.errors import Unsupported
from streamfw.message import Message
from streamfw.outbox.outbox import restored

from .surroundings import Surroundings, is_outbox

_ROWS: Final = 10_000  # that a look reads of a queue, which has the messages of all names


class _Rows(NamedTuple):
    """The rows of one name in a queue of the store, whose ids begin with `prefix`."""

    store: str
    queue: Subscription
    prefix: str


@runtime_checkable
class _HasWindows(Protocol):
    """A store that can list and end the windows of unique keys, by the ids of the messages that have begun them."""

    async def open_windows(self, name: str) -> Collection[str]: ...

    async def end_windows(self, name: str, message_ids: Sequence[str]) -> None: ...


async def remove_forwarded(around: Surroundings, removal: Removal) -> AsyncIterator[Portion]:
    """Remove messages from their broker, and end the windows that they have left in the store."""
    windows = []
    for name, queue, prefix in await _queues_in_store(around, also_empty=True):
        store = await around.connection_to(name)
        if not isinstance(store, _HasWindows):
            continue
        if row_ids := {one for one in await store.open_windows(queue.name) if one.startswith(prefix)}:
            windows.append((store, queue.name, prefix, row_ids))

    remove = partial(Discarding.of(around.connection).remove, around.subscription)
    try:
        async for portion in remove(replace(removal, needs_ids=True) if windows else removal):
            for store, place, prefix, row_ids in windows:
                if gone := row_ids.intersection(prefix + one for one in portion.message_ids):
                    await store.end_windows(place, list(gone))
            yield portion
    except Unsupported as error:  # RabbitMQ can empty an ordered queue that has a consumer, but not read it
        if removal.needs_ids or not windows:
            raise
        async for portion in remove(removal):
            yield portion
        yield Portion(note=f"The windows of unique keys stay open, because the messages could not be read: {error}")


async def remove_stored(around: Surroundings, removal: Removal, force: bool) -> AsyncIterator[Portion]:
    """Yield the portions of those messages, or a note if they have to stay."""
    if not (queues := await _queues_in_store(around)):
        return
    if why := _why_they_stay(await around.has_other_groups(), removal, force):
        yield Portion(note=f"A delayed or unique message stays while it waits in the store {queues[0].store!r}: {why}.")
        return
    for store, queue, prefix in queues:
        message_id = None if removal.message_id is None else prefix + removal.message_id
        rows = Removal(message_id=message_id, prefix=prefix)
        async for portion in Discarding.of(await around.connection_to(store)).remove(queue, rows):
            yield replace(portion, message_ids=[one.removeprefix(prefix) for one in portion.message_ids])


async def peek_stored(around: Surroundings) -> list[Message]:
    """Return those messages, as far as they are among the first rows that the store has for their broker."""
    found = []
    for store, queue, prefix in await _queues_in_store(around):
        for row in await Administration.of(await around.connection_to(store)).peek(queue, _ROWS):
            if row.message_id.startswith(prefix):
                one = restored(row)
                found.append(replace(row, name=one.name, message_id=one.message_id, raw_headers=one.headers))
    return found


async def _queues_in_store(around: Surroundings, also_empty: bool = False) -> list[_Rows]:
    name = around.subscription.name
    path = None if around.built is None else around.built.publish_paths.get(around.broker)
    if path is None or path.waiting is None or not path.waiting.takes_new or path.waiting.has_table(name):
        return []
    if is_outbox(name):
        return []
    waiting = path.waiting
    store = await around.connection_to(waiting.store)
    await waiting.addresses.read(store, at_once=True)
    queues = [one for one in await Administration.of(store).queues() if also_empty or one.waiting or one.delayed]
    return [
        _Rows(waiting.store, Subscription(queue.name, queue.group), prefix)
        for place, prefix in (waiting.place(address, name) for address in waiting.addresses.known)
        for queue in queues
        if queue.name == place
    ]


def _why_they_stay(has_other_groups: bool | None, removal: Removal, force: bool) -> str | None:
    if removal.letter is not None:
        return "it belongs to no group yet, so it cannot become a dead letter"
    if has_other_groups:
        return "the store keeps it once for all groups, and app.cancel removes it for all"
    if has_other_groups is None and not force:
        return "the broker cannot tell whether other groups wait for it, and --force removes it for all"
    return None
