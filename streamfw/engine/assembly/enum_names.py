"""Decides whether an enum member in a subscriber's source is replaced by its value, and warns where that matters.

A member means its value. But an f-string turns a member of ``class Queues(str, Enum)`` into ``Queues.ORDERS``, and up
to 0.9.0 that text went into stored names: those of dead letters, inbox marks, limits, and some sources themselves.
Where such a subscriber has worked, the member stays in its declaration, so that those names stay too.

Only two kinds of sources get the member's value as their name: a plain name on Kafka, and a `Topic` without a pattern.
Any other source keeps the member as its name. A `Shared` is treated like its log. Members in the `_EXTRA_NAME_FIELDS`
of a source are always replaced.

A "member" in this module is always a member of such an enum, whose f-string differs from its value (`is_misformatted`).
`exact_text` returns a member's value as a plain `str`.

These are the stored names for ``Queues.ORDERS``, a member of ``class Queues(str, Enum)``:

- As a plain queue, except on Kafka and RabbitMQ: the dead letters go to ``Queues.ORDERS.dead``. Naming that queue in
  ``dead_letter=`` keeps it, and ends the warning.
- As a plain queue on RabbitMQ: the queue of the group ``shop`` is ``Queues.ORDERS.shop``, and the dead letters go to
  ``Queues.ORDERS.dead``. The exchange has the member's value. ``dlq requeue`` finds that queue only with the default
  ``dead_letter=`` and a member in capitals.
- As the name of a `QueueTable`, `Log`, `Stream`, `RabbitQueue` with bindings, or similar source: the subscriber is
  stored as ``Queues.ORDERS``, and its dead letters go to ``Queues.ORDERS.dead``.
- As the name of a `Queue`, `Channel` or `RabbitQueue` without bindings: the subscriber reads ``Queues.ORDERS``, but a
  publish of the member goes to its value.
- As a group or an app's name, on Kafka: the group is ``Queues.ORDERS``.

The marks of an inbox depend on the class of its ``scope``, or else of the app's name. If a member there is replaced by
its value, earlier messages count as new.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from typing import Final, TypeVar, cast

import msgspec

from streamfw.broker import Broker
from streamfw.brokerkit.spelling import strip_quotes
from streamfw.util.conversions import exact_text, is_misformatted, name_text
from streamfw.util.functions import location_of
from streamfw.vocabulary.declaration import DEFAULT_DEAD_LETTER, Declaration

from .findings import Findings
from .own_classes import is_streamfw_object

T = TypeVar("T")

_EXTRA_NAME_FIELDS: Final = ("exchange", "bind", "retry_topic")
"""The fields of sources with the names of further exchanges or topics. No stored name is derived from those."""


def with_plain_names(
    declared: Sequence[Declaration], brokers: Mapping[str, Broker], app_name: str, findings: Findings
) -> Iterator[Declaration]:
    """Yield the declarations with values in the place of members, and warn of the stored names that stay."""
    for original in declared:
        broker = brokers.get(original.broker) if isinstance(original.broker, str) else None
        if broker is None or original.template is not None:
            yield original
            continue
        url = strip_quotes(getattr(broker, "real_url", broker.url)).lower()  # A test app shows the names of production.
        converted = msgspec.structs.replace(original, source=_plain_source(original.source, url))
        for text in (*_source_warnings(converted, url), *_group_warnings(converted.group or app_name, url)):
            findings.warn(f"{converted.where} ({location_of(converted.handler)}): {text}")
        yield converted


def _plain_source(source: object, url: str) -> object:
    """Return the source with values in the place of members, as the module docstring says.

    `url` is that of its broker.
    """
    if isinstance(source, str):
        return exact_text(source) if url.startswith("kafka") else source
    if not is_streamfw_object(source):  # A third party's broker may expect members.
        return source
    if hasattr(source, "log") and (log := _plain_source(source.log, url)) is not source.log:  # a `Shared`
        shared = copy(source)
        vars(shared)["log"] = log
        return shared
    # A plain `Topic` never worked with a member, so it has no stored names to keep.
    needs_value = type(source).__name__ == "Topic" and getattr(source, "pattern", None) is None
    return with_plain_fields(source, keeps_name=not needs_value)


def with_plain_fields(value: T, keeps_name: bool = False) -> T:
    """Return a source object or an exchange with plain text in its fields.

    It is the same object if nothing changes. With `keeps_name`, a member in the field ``name`` stays.
    """
    if type(value) in (list, tuple):
        parts = cast("Sequence[object]", value)
        plain_parts = [with_plain_fields(part) for part in parts]
        if all(plain is part for plain, part in zip(plain_parts, parts, strict=True)):
            return value
        return cast(T, plain_parts if isinstance(value, list) else tuple(plain_parts))
    if not isinstance(value, msgspec.Struct):
        return exact_text(value)
    changes = {}
    for field, original in msgspec.structs.asdict(value).items():
        is_converted = field in _EXTRA_NAME_FIELDS or (field == "name" and not keeps_name)
        plain = with_plain_fields(original) if is_converted else name_text(original)  # `name_text` lets a member stay
        if plain is not original:
            changes[field] = plain
    return msgspec.structs.replace(value, **changes) if changes else value


def _source_warnings(converted: Declaration, url: str) -> Iterator[str]:
    """Yield a warning if a member has stayed as the source's name, so that its queue or its dead letters are named
    ``Queues.ORDERS``, and not after its value.
    """
    member = _name_in(converted.source)
    if not is_misformatted(member):
        return
    value = exact_text(member)
    formatted = f"{member}"
    cause = f"{member!r} is no member of a StrEnum"
    if type(converted.source).__name__ in ("Queue", "Channel", "RabbitQueue"):
        cause = f"a publish of the member goes to {value!r}, and not to this source's name. {cause}"
    if not isinstance(converted.source, str) or url.startswith("amqp"):  # RabbitMQ names the queue after it
        letters = "" if converted.listed_at is None else f", and its dead letters go to {converted.listed_at!r}"
        yield (
            f"{cause}, so it is stored as {formatted!r}{letters}. A StrEnum gives {value!r} instead, but moves "
            "nothing that is stored"
        )
    elif converted.dead_letter == DEFAULT_DEAD_LETTER:
        yield (
            f"{cause}, so its dead letters go to {converted.listed_at!r}. A StrEnum gives '{value}.dead' instead, but "
            f"moves no dead letters, and an inbox forgets its ids. dead_letter={converted.listed_at!r} ends this "
            "warning too"
        )


def _name_in(source: object) -> object:
    source = getattr(source, "log", source)  # of a `Shared`
    return source if isinstance(source, str) else getattr(source, "name", None)


def _group_warnings(group: str, url: str) -> Iterator[str]:
    """Yield a warning if the group on Kafka is named after the member instead of its value."""
    if is_misformatted(group) and url.startswith("kafka"):
        yield (
            f"{group!r} is no member of a StrEnum, so the group on Kafka is '{group}'. A StrEnum gives the new group "
            f"{exact_text(group)!r}, without offsets. To keep the offsets, write group='{group}'"
        )
