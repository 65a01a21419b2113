"""Refuses a subscriber that would do harm because of another part of its app.

`declared` are all subscribers of the app, including those that run in other processes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from streamfw.broker import Routed
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.engine.assembly.built_app import AppDeclaration
from streamfw.engine.assembly.selection import SubscriberSelection
from streamfw.outbox.tracked import Tracked
from streamfw.util.conversions import exact_text
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.template import shape_of, values_in


def foreign_letter_refusals(
    declaration: Declaration, declared: Sequence[Declaration], selection: SubscriberSelection
) -> Iterator[str]:
    """Refuse a configured subscriber of ``X.dead`` that states no group, if its app sends letters there.

    It looks like the handler of the app's own failures, but it gets those of all groups. Any stated group is accepted,
    because a new group would miss the waiting dead letters, or handle all of them again.
    """
    if declaration.group is not None or is_broadcast(declaration.name):
        return
    neighbours = [other for other in declared if other.broker == declaration.broker]
    # The groups that send their dead letters to its name, whatever that name is.
    senders = {selection.group_of(other) for other in neighbours if other.listed_at == declaration.name}
    for other in neighbours:
        if _reads_letters_of(declaration, other) or (len(senders) > 1 and other.listed_at == declaration.name):
            yield (
                f"it gets the dead letters of all groups that read {other.name!r}, not only those of {other.where}, "
                "and most brokers then remove them from `dlq list`. To collect all of them on purpose, write "
                f"group={exact_text(selection.group_of(declaration))!r}, which keeps its waiting letters and its "
                f"position. To act only on the failures of {other.handler_name}, give that subscriber on_dead_letter="
            )
            return


def _reads_letters_of(reader: Declaration, other: Declaration) -> bool:
    if other.listed_at != f"{other.name}.dead":  # Its own letters go elsewhere, so those of other groups are meant.
        return False
    if reader.template is not None and other.template is not None:
        return shape_of(reader.template) == f"{shape_of(other.template)}.dead"
    if other.template is not None:
        return reader.name.endswith(".dead") and bool(values_in(reader.name.removesuffix(".dead"), other.template))
    return reader.name == f"{other.name}.dead"


def untracked_reader_refusals(
    declaration: Declaration, declared: Sequence[Declaration], app: AppDeclaration
) -> Iterator[str]:
    """Refuse a subscriber of a name that its app tracks, if none of the app's subscribers acknowledges that name.

    Each message would be published again, and handled again, for ever.
    """
    if _has_tracked(app.middleware):
        return
    acknowledging = [other for other in declared if _has_tracked(other.middleware)]
    for layer in app.publish_middleware:
        if not isinstance(layer, Tracked):
            continue
        for name in layer._names_acknowledged_here():
            is_acknowledged = any(_reads(other, name) for other in acknowledging)
            if _reads(declaration, name) and not is_acknowledged:
                yield (
                    f"the app tracks {name!r}, but none of its subscribers acknowledges it, so each message would be "
                    "handled again and again: give one subscriber middleware=[tracked]. If a group of another app has "
                    f"Tracked for it, write Tracked(.., acknowledged_elsewhere=[{name!r}])"
                )


def _has_tracked(middleware: object) -> bool:
    # Middleware of a wrong type is reported elsewhere.
    return isinstance(middleware, Sequence) and any(isinstance(layer, Tracked) for layer in middleware)


def _reads(declaration: Declaration, name: str) -> bool:
    if declaration.template is not None:
        return bool(values_in(name, declaration.template))
    if isinstance(declaration.source, Routed):
        with suppress(ValueError):  # The source has a mistake, which its broker reports.
            if declaration.source.route(name) is not None:
                return True
    return declaration.name == name
