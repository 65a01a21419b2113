"""Finds dead letters by their ids, for jobs, the dashboard and the command line."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from streamfw.contracts.administration import DeadLetters
from streamfw.message import Message
from streamfw.observe.messages import read_dead_letters

from .keys import key_of

_MAX_IDS_PER_STATEMENT: Final = 500


class FoundDeadLetters(NamedTuple):
    """The result of a search. `is_cut`: the search has stopped at its limit, so later dead letters are missing."""

    letters: Sequence[Message]
    is_cut: bool = False


async def find_dead_letters(
    dead_letters: DeadLetters,
    keys: Collection[str],
    is_enough: Callable[[Sequence[Message]], bool] | None = None,
    max_count: int | None = None,
    first_limit: int = 1000,
) -> FoundDeadLetters:
    """Return the dead letters whose ids have these keys (see `key_of`). Raises `BrokerError`.

    A database selects all of them itself, unless a key is a digest. Otherwise `read_dead_letters` reads the oldest dead
    letters, with `is_enough`, `max_count` and `first_limit`. By default it stops when each key has a dead letter.
    """
    wanted = set(keys)
    are_ids = all(key_of(key) == key for key in wanted)
    if (
        are_ids
        and 0 < len(wanted) <= _MAX_IDS_PER_STATEMENT
        and (letters := await dead_letters._with_ids(sorted(wanted))) is not None
    ):
        return FoundDeadLetters(letters)

    def has_all_keys(messages: Sequence[Message]) -> bool:
        return wanted <= {key_of(letter.message_id) for letter in messages}

    scanned = await read_dead_letters(dead_letters, is_enough or has_all_keys, max_count, first_limit)
    return FoundDeadLetters(
        [letter for letter in scanned if key_of(letter.message_id) in wanted], len(scanned) == max_count
    )
