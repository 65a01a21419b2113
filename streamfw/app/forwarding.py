"""Sends prepared messages to their broker, or to the store if their name is that of a table there."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from streamfw.engine.assembly.built import Built
from streamfw.engine.publishing.path import PublishPath
from streamfw.errors import PublishError
from streamfw.message import Outgoing


async def forwarded(
    build: Callable[[], Built],
    path_of: Callable[[str], PublishPath],
    messages: Sequence[Outgoing],
    *,
    broker: str,
    ordered: bool,
    is_own: Callable[[int], bool] = lambda place: True,
) -> list[PublishError | None]:
    """See `App.forward`. `is_own` tells by place whether a message is this app's. No other goes into its tables."""
    path = path_of(broker)
    tables = build().tables
    if not tables.moved or not messages:
        return await path.forward(messages, ordered)
    # A process that does not know a table, or where it is, has stored its rows for the default broker.
    homes = [tables.broker_of(broker, one.name) for one in messages]
    homes = [home if home == broker or is_own(place) else broker for place, home in enumerate(homes)]
    answers: dict[str, Iterator[PublishError | None]] = {}
    for home in dict.fromkeys(homes):
        some = [one for one, own in zip(messages, homes, strict=True) if own == home]
        answers[home] = iter(await path_of(home).forward(some, ordered))
    return [next(answers[home]) for home in homes]


def log_refusals(path: PublishPath, messages: Sequence[Outgoing], answers: Sequence[PublishError | None]) -> None:
    """Log the errors among the answers of `forwarded`."""
    by_name: dict[str, list[PublishError | None]] = {}
    for message, answer in zip(messages, answers, strict=True):
        by_name.setdefault(message.name, []).append(answer)
    for name, some in by_name.items():
        path.refusals.note("forward", name, some)
