"""Explains a name that looks like a pattern, on a broker that takes names literally."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from streamfw.broker import Broker, Routed
from streamfw.util.functions import location_of
from streamfw.util.wildcards import looks_like_pattern
from streamfw.vocabulary.declaration import Declaration

__all__ = ["wildcard_warnings", "with_wildcard_advice"]


def wildcard_warnings(d: Declaration, broker: Broker) -> Iterator[str]:
    """Yield a warning if the name has a wildcard that `broker` ignores. A program may mean such a name literally.

    A `Routed` source gets its messages by its own rules, whatever its name is.
    """
    if _has_wildcard(d, broker) and not isinstance(d.source, Routed):
        yield (
            f"{d.where} ({location_of(d.handler)}): the name is literal and no pattern, so it only gets messages that "
            f"are published to exactly {d.name!r}: {_remedy(broker)}"
        )


def with_wildcard_advice(d: Declaration, broker: Broker, mistakes: Iterable[str]) -> list[str]:
    """Return a broker's `mistakes`. If it refuses a name with a wildcard, the first such mistake gets the remedy."""
    found = list(mistakes)
    for place, mistake in enumerate(found):
        if repr(d.name) in mistake and _has_wildcard(d, broker):
            found[place] = f"{mistake}; the name is literal and no pattern: {_remedy(broker)}"
            break
    return found


def _has_wildcard(d: Declaration, broker: Broker) -> bool:
    return broker.literal_names and d.schedule is None and looks_like_pattern(d.name)


def _remedy(broker: Broker) -> str:
    pattern = f", or subscribe to {broker.pattern_example}" if broker.pattern_example else ""
    return f"put one @subscriber(..) above the handler for each name{pattern}"
