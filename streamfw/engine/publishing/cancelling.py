"""Cancels or reschedules a message that still waits, in the app's store or in the broker."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

from streamfw.broker import Connection, UnitOfWork
from streamfw.brokerkit.store.naming import SET_STORE
from streamfw.contracts.unique import UniqueMessages
from streamfw.errors import Unsupported
from streamfw.outbox.unit import OutboxUnit
from streamfw.util.advice import as_text

from .destination import Destination
from .targets import Targets

logger = logging.getLogger("streamfw")


async def change_waiting(
    destination: Destination,
    targets: Targets,
    name: str,
    delay: float | None,
    message_id: str | None,
    unique_key: str | None,
    unit: UnitOfWork | None,
) -> bool:
    """Give a message that waits at `name` a new `delay`, or cancel the message if `delay` is None. Return whether the
    message was found. Either `message_id` or `unique_key` names the message. `unit`: the transaction of ``using=``."""
    if (message_id is None) == (unique_key is None):
        raise ValueError("which message? Give message_id= or unique_key=")
    message_id = _as_text("message_id", message_id)
    unique_key = _as_text("unique_key", unique_key)
    if destination.routes and (table := destination.routes.table_of(name)) is not None:
        raise Unsupported(f"the messages of {name!r} are rows of table {table.table!r}: change them with SQL")

    def change_on(connection: Connection | UnitOfWork) -> Callable[..., Awaitable[bool]]:
        messages = (
            connection._waiting_messages() if isinstance(connection, UnitOfWork) else UniqueMessages.of(connection)
        )
        return messages.cancel if delay is None else partial(messages.reschedule, delay=delay)

    waiting = destination.waiting
    if waiting is None and not destination.has_unique:
        await targets.connected()  # if the app does not run, that is the more useful error
        raise Unsupported(f"broker {destination.broker!r} cannot cancel or reschedule its messages{SET_STORE}")
    if unit is not None:
        store = unit.store if isinstance(unit, OutboxUnit) else unit
        if waiting is not None and (store is not unit or waiting.store == destination.broker):
            return await waiting.change(change_on(store), name, message_id, unique_key, store)
        if store is not unit:
            raise Unsupported(
                f"using=: the message waits in broker {destination.broker!r}, outside of this transaction"
            )
        return await change_on(unit)(name, message_id=message_id, unique_key=unique_key)
    found = False
    if waiting is not None:
        found = await waiting.change(change_on(targets.connection(waiting.store)), name, message_id, unique_key)
    if destination.has_unique:
        found |= await change_on(await targets.connected())(name, message_id=message_id, unique_key=unique_key)
    return found


def _as_text(option: str, value: object) -> str | None:
    """Return `value` as text.

    Another type causes a warning and no error, because some databases convert it themselves.
    """
    if value is None or isinstance(value, str):
        return value
    logger.warning("cancel and reschedule take text as %s=, not %s%s", option, type(value).__name__, as_text(value))
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
