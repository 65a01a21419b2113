"""Sends prepared messages to their broker, or to the store if their name is that of a table there."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence

from streamfw.build.built import Built
from streamfw.errors import PublishError
from streamfw.message import Outgoing
from streamfw.publishing.path import PublishPath

__all__ = ["forwarded"]


async def forwarded(
    build: Callable[[], Built],
    path_of: Callable[[str], PublishPath],
    messages: Sequence[Outgoing],
    *,
    broker: str,
    ordered: bool,
    of_others: Collection[int] = (),
) -> list[PublishError | None]:
    """See `App.forward`. `of_others`: the places of other apps' messages, which never go into its tables."""
    path, tables = path_of(broker), build().tables
    if not tables.moved or not messages:
        return await path.forward(messages, ordered)
    # A process that does not know a table, or where it is, has stored its rows for the default broker.
    homes = [tables.broker_of(broker, one.name) for one in messages]
    for place in of_others:
        homes[place] = broker
    answers: dict[str, Iterator[PublishError | None]] = {}
    for home in dict.fromkeys(homes):
        some = [one for one, own in zip(messages, homes, strict=True) if own == home]
        answers[home] = iter(await path_of(home).forward(some, ordered))
    return [next(answers[home]) for home in homes]
