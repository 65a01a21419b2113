"""Writes messages of an outbox into the log, in the transaction that publishes them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from streamfw.errors import PublishError, Unroutable
from streamfw.message import Outgoing
from streamfw_postgres.wal.emitted import EmittedMessages, packed

from .encoding import prepared

if TYPE_CHECKING:
    from streamfw_postgres.settings import Settings

__all__ = ["emit"]

# $1 prefix, $2 contents, $3 slot. Writes nothing without the slot, because nobody could read it later.
_EMIT: Final = """
select count(pg_logical_emit_message(true, $1, content)) from unnest($2::bytea[]) content
where $3::text is null
  or exists (select from pg_replication_slots where slot_name = $3 and database = current_database())"""


async def emit(
    fetch: Callable[[str, Sequence[Any]], Awaitable[Any]], messages: Sequence[Outgoing], group: str, settings: Settings
) -> list[PublishError | None]:
    """Write messages into the log. `fetch`: executes a statement in the transaction, and returns its value. `group`:
    that of the subscribers. Return an answer per message. Messages that cannot be written are refused beforehand, so
    the transaction stays usable."""
    answers: list[PublishError | None] = [prepared(message, settings.max_body)[0] for message in messages]
    by_name: dict[str, list[int]] = {}
    for place, message in enumerate(messages):
        if answers[place] is None:
            by_name.setdefault(message.name, []).append(place)
    for name, places in by_name.items():
        slot = EmittedMessages(name).slot_of(group)
        contents = [packed(messages[place]) for place in places]
        known = slot if settings.log_host is None else None  # a standby has its own slots
        if not await fetch(_EMIT, (name, contents, known)):
            why = (
                f"replication slot {slot!r} is missing in this database: run `streamfw postgres wal --app MODULE:APP` "
                "of the relay. If another database has a slot of this name, choose another Outbox(group=)"
            )
            for place in places:
                answers[place] = Unroutable(why, name=name, message_id=messages[place].message_id)
    return answers
