"""Which messages a handler has handled successfully, however it has ended."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from streamfw.errors import PartialFailure
from streamfw.errors.elements import check_indices
from streamfw.message import MessageBatch
from streamfw.outcome import Ack, Outcome, as_outcome

__all__ = ["noting_successes"]


async def noting_successes(
    message: Any,
    ids: Sequence[str | None],
    duplicates: Sequence[int],
    done: list[str],
    call: Callable[[], Awaitable[Any]],
) -> object:
    """Return or raise what `call` does, and add the ids of successfully handled messages to `done`."""
    handled = {place: one for place, one in enumerate(ids) if one is not None and place not in duplicates}
    try:
        result = await call()
    except PartialFailure as partial:  # with places in the whole batch
        check_indices(partial.errors, len(ids))
        done += [one for place, one in handled.items() if place not in partial.errors]
        raise
    except Ack:
        done += handled.values()
        raise
    if isinstance(message, MessageBatch) and isinstance(result, list | tuple):
        outcomes: Sequence[object] = result
        if len(outcomes) == len(ids):  # otherwise the worker fails the whole batch
            done += [one for place, one in handled.items() if _is_ack(outcomes[place])]
    elif _is_ack(result):
        done += handled.values()
    return result


def _is_ack(result: object) -> bool:
    outcome: Outcome | None = as_outcome(result)
    return not isinstance(result, BaseException | type) if outcome is None else isinstance(outcome, Ack)
