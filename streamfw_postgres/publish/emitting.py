"""Writes messages of an outbox into the log, in the transaction that publishes them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from streamfw.errors import PublishError, Unroutable
from streamfw.message import Outgoing
from streamfw_postgres.wal.emitted import packed

from .emit_slots import READY, STATE_SQL, USABLE_SQL, EmitSlots
from .encoding import prepared

_Fetch = Callable[[str, Sequence[Any]], Awaitable[Any]]
# $1 prefix, $2 contents.
_EMIT: Final = "select count(pg_logical_emit_message(true, $1, content)) from unnest($2::bytea[]) content"
# $3 slot. These write nothing without the slot, because nobody could read it later.
_IF_KEPT: Final = f"{_EMIT} where exists (select from pg_replication_slots where slot_name = $3 and {USABLE_SQL})"
_IF_READ: Final = (
    f"{_EMIT} where exists (select from pg_replication_slots where slot_name = $3 and active and {USABLE_SQL})"
)


async def emit(fetch: _Fetch, messages: Sequence[Outgoing], group: str, slots: EmitSlots) -> list[PublishError | None]:
    """Write messages into the log. `fetch`: executes a statement in the transaction, and returns its value. `group`:
    that of the subscribers. Return an answer per message. Messages that cannot be written are refused beforehand, so
    the transaction stays usable."""
    answers: list[PublishError | None] = [prepared(message, slots.settings.max_body)[0] for message in messages]
    by_name: dict[str, list[int]] = {}
    for place, message in enumerate(messages):
        if answers[place] is None:
            by_name.setdefault(message.name, []).append(place)
    write = _write if slots.settings.log_host is None else _write_for_standby
    for name, places in by_name.items():
        slot = slots.slot_of(name, group)
        if not await write(fetch, name, [packed(messages[place]) for place in places], slot, slots):
            slots.needed.add(slot)
            for place in places:
                error = Unroutable(slots.fault(slot), name=name, message_id=messages[place].message_id)
                error.lacks_subscriber = False
                answers[place] = error
    return answers


async def _write(fetch: _Fetch, name: str, contents: list[bytes], slot: str, slots: EmitSlots) -> bool:
    if await fetch(_IF_KEPT, (name, contents, slot)):
        slots.states[slot] = READY
        return True
    slots.states[slot] = await fetch(STATE_SQL, (slot,))
    return False


async def _write_for_standby(fetch: _Fetch, name: str, contents: list[bytes], slot: str, slots: EmitSlots) -> bool:
    was_ready = slots.is_ready(slot)
    if was_ready and not slots.is_fresh(slot):
        await slots.look_once(slot)
    if not slots.is_ready(slot):
        if await fetch(_IF_READ, (name, contents, slot)):  # the relay has no log_host
            return True
        if not was_ready:
            await slots.look_once(slot)
        if not slots.is_ready(slot):
            return False
    await fetch(_EMIT, (name, contents))
    return True
