"""The choice of dead letters, and changes to exactly those that a confirmation has shown.

Theory of operation
    Brokers requeue and purge by message id, and several letters may have the same id. So a confirmation shows every
    letter that has a chosen id, and sends their fingerprints back. The change lists the letters again. It leaves out
    each id that now also belongs to a letter that was not shown.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from streamfw.contracts.administration import DeadLetters
from streamfw.errors import CommandError, NotPutBack
from streamfw.jobs.keys import key_of
from streamfw.jobs.letters import look_up
from streamfw.message import Message
from streamfw.observe.error_groups import by_error, digest
from streamfw.observe.messages import all_of, error_of, is_dead_letter, matching, origin_of
from streamfw.util.quantities import counted

MOST: Final = 50_000  # letters that a request reads into memory
_FIRST: Final = 10  # letters that a page reads before it knows their size
_HEAVY: Final = 50 * 1024**2  # bytes of bodies after which a page does not ask for ten times as many letters


class Changed(NamedTuple):
    """`done`: letters that were changed. `gone`: shown ones that were no longer there. `kept`: shown ones that stay,
    because another letter has their id. `refusal`: why the broker has left others. `purged`: the letters that
    are gone for good."""

    done: int
    gone: int
    kept: int
    refusal: str = ""
    purged: Sequence[Message] = ()


def fingerprint(letter: Message) -> str:
    """Return a text that tells a letter from others with its id."""
    body = hashlib.sha256(letter.body).digest() if isinstance(letter.body, bytes) else None
    return digest(letter.message_id, letter.timestamp, origin_of(letter), error_of(letter), body)


async def browse(found: DeadLetters) -> tuple[Sequence[Message], bool]:
    """Return the letters that pages show, and whether there may be more."""

    def heavy(some: Sequence[Message]) -> bool:
        return sum(len(one.body) for one in some if isinstance(one.body, bytes)) > _HEAVY

    letters = await all_of(found, heavy, most=MOST + 1, first=_FIRST)
    return letters[:MOST], len(letters) > MOST or (len(letters) in (10, 100, 1000, 10_000) and heavy(letters))


def chosen_by(letters: Sequence[Message], query: Mapping[str, str]) -> Sequence[Message]:
    """Return the letters that match the search `q`, the id of a `job`, the `ErrorGroup.key` `error`, and the
    fingerprint `letter`."""
    letters = matching(letters, query.get("q", "").strip())
    if "job" in query:
        letters = [one for one in letters if query["job"] in (one.message_id, key_of(one.message_id))]
    if "error" in query:
        letters = [one for group in by_error(letters) if group.key == query["error"] for one in group.letters]
    return [one for one in letters if fingerprint(one) == query["letter"]] if "letter" in query else letters


async def find(
    found: DeadLetters, key: str | None, is_wanted: Callable[[Message], bool]
) -> tuple[Message | None, bool]:
    """Return the oldest wanted letter, and whether there are more letters than a request reads. `key`: that of its id,
    if it is known."""

    def enough(some: Sequence[Message]) -> bool:
        return any(map(is_wanted, some))

    if key is None:
        letters = await all_of(found, enough, most=MOST, first=_FIRST)
        is_cut = len(letters) == MOST
    else:
        letters, is_cut = await look_up(found, [key], enough, most=MOST, first=_FIRST)
    return await asyncio.to_thread(next, filter(is_wanted, letters), None), is_cut


async def _all(found: DeadLetters) -> Sequence[Message]:
    letters = await all_of(found, lambda some: False, most=MOST + 1)
    if len(letters) > MOST:
        raise CommandError(
            f"there are more than {MOST:,} letters, too many to check here: requeue all, or use `streamfw dlq`"
        )
    return letters


async def to_confirm(found: DeadLetters, query: Mapping[str, str]) -> tuple[list[Message], int]:
    """Return the letters that are `chosen_by` a query, together with those that share their ids. Also return the number
    of the latter."""
    letters = [one for one in await _all(found) if is_dead_letter(one)]
    chosen = await asyncio.to_thread(chosen_by, letters, query)
    ids = {one.message_id for one in chosen}
    together = [one for one in letters if one.message_id in ids]
    return together, len(together) - len(chosen)


async def requeue_all(found: DeadLetters) -> Changed:
    """Requeue every letter without reading it, so that their number does not matter."""
    try:
        return Changed(await found.requeue(), 0, 0)
    except NotPutBack as error:
        return Changed(error.done, 0, 0, str(error))


async def change(found: DeadLetters, shown: Sequence[str], purge: bool) -> Changed:
    """Requeue or purge the letters with these fingerprints. Raises `BrokerError` and `CommandError`."""
    left = Counter(shown)
    mine = Counter[str]()
    foreign = set[str]()
    letters = await _all(found)
    for letter, mark in zip(letters, await asyncio.to_thread(list, map(fingerprint, letters)), strict=True):
        if is_dead_letter(letter) and left[mark] > 0:
            left[mark] -= 1
            mine[letter.message_id] += 1
        else:
            foreign.add(letter.message_id)
    ids = [one for one in mine if one not in foreign]
    kept = sum(mine[one] for one in foreign)
    try:
        done = await (found.purge if purge else found.requeue)(ids) if ids else 0
    except NotPutBack as error:
        return Changed(error.done, left.total(), kept, str(error))
    missed = mine.total() - kept - done
    refusal = f"The broker did not take {counted(missed, 'letter')}. See the remaining letters." if missed > 0 else ""
    gone = set(ids) if purge and not refusal else set()
    return Changed(done, left.total(), kept, refusal, [one for one in letters if one.message_id in gone])
