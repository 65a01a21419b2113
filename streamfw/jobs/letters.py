"""Looks dead letters up by their ids, for jobs, the dashboard and the command line."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from streamfw.contracts.administration import DeadLetters
from streamfw.message import Message
from streamfw.observe.messages import all_of

from .keys import key_of

_MOST_IDS: Final = 500  # of one statement


class Found(NamedTuple):
    """`is_cut`: the search has ended at its limit, so later letters are missing."""

    letters: Sequence[Message]
    is_cut: bool = False


async def look_up(
    there: DeadLetters,
    keys: Collection[str],
    enough: Callable[[Sequence[Message]], bool] | None = None,
    most: int | None = None,
    first: int = 1000,
) -> Found:
    """Return the letters whose ids have these keys (see `key_of`). Raises `BrokerError`.

    A database selects all of them itself, unless a key is a digest. Otherwise the oldest letters are read, as by
    `all_of`. By default they are `enough` when each key has a letter.
    """
    wanted = set(keys)
    are_ids = all(key_of(key) == key for key in wanted)
    if are_ids and 0 < len(wanted) <= _MOST_IDS and (letters := await there._with_ids(sorted(wanted))) is not None:
        return Found(letters)

    def has_each(some: Sequence[Message]) -> bool:
        return wanted <= {key_of(one.message_id) for one in some}

    read = await all_of(there, enough or has_each, most, first)
    return Found([one for one in read if key_of(one.message_id) in wanted], len(read) == most)
