"""Explains sources that are not what they seem: a wildcard that counts literally, or a class of another library."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from streamfw.broker import Broker, Routed
from streamfw.config.brokers import schemes
from streamfw.util.functions import location_of
from streamfw.util.wildcards import looks_like_pattern
from streamfw.vocabulary.declaration import Declaration

from .bindings import bindings_of

_PLACEHOLDER: Final = re.compile(r"\{[A-Za-z_]\w*\}")  # of FastStream; a regular expression has digits there
_BOUND: Final = "{amqp}.RabbitQueue(.., exchange={amqp}.Exchange(..))"
_OURS: Final = {  # by the name of the other library's class; a scheme in braces stands for its broker's package
    "RabbitQueue": "{amqp}.RabbitQueue",
    "Queue": "{amqp}.RabbitQueue on RabbitMQ, or {postgres}.Queue on Postgres",
    "RabbitExchange": _BOUND,
    "Exchange": _BOUND,
    "Stream": "{amqp}.Stream",
    "Topic": "{kafka}.Topic",
    "NewTopic": "{kafka}.Topic",
    "PubSub": "{redis}.Channel",
    "Channel": "{redis}.Channel",
}


def wildcard_warnings(d: Declaration, broker: Broker) -> Iterator[str]:
    """Yield a warning if the name has a wildcard that `broker` ignores. A program may mean such a name literally.

    A `Routed` source gets its messages by its own rules, whatever its name is.
    """
    if _has_wildcard(d, broker) and not isinstance(d.source, Routed):
        yield (
            f"{d.where} ({location_of(d.handler)}): the name is literal and no pattern, so it only gets messages that "
            f"are published to exactly {d.name!r}: {_remedy(broker)}"
        )
    for rule, remedy in _literal_rules(d.source):
        yield f"{d.where} ({location_of(d.handler)}): a wildcard in {rule!r} only matches itself here: write {remedy}"


def _literal_rules(source: object) -> Iterator[tuple[str, str]]:
    """Yield each pattern, subject or binding key with a wildcard that its server does not know, and what to write."""
    if not isinstance(source, Routed):
        return
    pattern = getattr(source, "pattern", None)
    if isinstance(pattern, str) and _PLACEHOLDER.search(pattern):
        yield pattern, f"'{_PLACEHOLDER.sub('[^.]+', pattern)}'"

    subject = getattr(source, "subject", None)
    if isinstance(subject, str) and (meant := _translated(subject, rest=">")) != subject:
        yield subject, repr(meant)

    for binding in bindings_of(source):
        meant = _translated(binding.key, rest="#")
        if binding.exchange.type == "topic" and meant != binding.key:
            yield binding.key, repr(meant)
        elif binding.exchange.type == "direct" and {"*", "#"}.intersection(meant.split(".")):
            yield binding.key, f'{meant!r} on an exchange of type "topic"'


def _translated(rule: str, rest: str) -> str:
    """Return a rule with ``*`` for one word, and `rest` for several."""
    wildcards = {"+": "*", "#": rest, ">": rest}
    return ".".join("*" if _PLACEHOLDER.search(word) else wildcards.get(word, word) for word in rule.split("."))


def with_wildcard_advice(d: Declaration, broker: Broker, mistakes: Iterable[str]) -> list[str]:
    """Return a broker's `mistakes`. If it refuses a name with a wildcard, the first such mistake gets the remedy."""
    found = list(mistakes)
    for place, mistake in enumerate(found):
        if repr(d.name) in mistake and _has_wildcard(d, broker):
            found[place] = f"{mistake}; the name is literal and no pattern: {_remedy(broker)}"
            break
    return found


def _has_wildcard(d: Declaration, broker: Broker) -> bool:
    return broker.literal_names and d.schedule is None and d.template is None and looks_like_pattern(d.name)


def _remedy(broker: Broker) -> str:
    pattern = f", or subscribe to {broker.pattern_example}" if broker.pattern_example else ""
    return f"put one @subscriber(..) above the handler for each name{pattern}"


def with_source_advice(source: object, mistakes: Iterable[str]) -> list[str]:
    """Return a broker's `mistakes`. Its refusal of a foreign class gets that class's package, and the remedy."""
    kind = type(source)
    package = kind.__module__.partition(".")[0]
    if any(base.__module__.startswith("streamfw") for base in kind.__mro__):
        return list(mistakes)
    remedy = "give its name as text"
    if kind.__name__ in _OURS:
        packages = {scheme: point.module for scheme, point in schemes().items()}
        with suppress(KeyError):  # that broker is not installed
            remedy = f"use {_OURS[kind.__name__].format_map(packages)}"
    advice = f"; this {kind.__name__} is the class of {package}, not of streamfw: {remedy}"
    return [mistake + advice if " is not a source of " in mistake else mistake for mistake in mistakes]
