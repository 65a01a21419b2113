"""Replaces a handler by its queue wherever it is the target of a `Publisher` or of ``publishes=``.

That happens at the build, because a router's prefix is not known earlier. The rest of the build sees only names.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from typing import TypeVar

import msgspec

from streamfw.engine.assembly.findings import Findings
from streamfw.engine.publishing.publisher import Publisher
from streamfw.util.functions import location_of
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.handler_queue import FindQueue

T = TypeVar("T")


class HandlerTargets:
    """Resolves the targets of one build, and reports the handlers that have no single queue."""

    def __init__(self, find_queue: FindQueue, findings: Findings) -> None:
        self._find_queue = find_queue
        self._findings = findings
        # Each target with its result. Subscribers that inherit one ``publishes=`` must keep an equal one.
        self._resolved: list[tuple[object, Publisher[object]]] = []

    def resolve_in_place(self, publishers: Sequence[object]) -> None:
        """Give their queues to those of ``App(publishers=)`` that name a handler."""
        for publisher in publishers:
            if not isinstance(publisher, Publisher) or publisher._handler is None:
                continue
            try:
                queue = self._find_queue(publisher._handler)
                publisher._use_queue(queue)
            except ValueError as error:
                self._findings.add_mistake("publishers", str(error))
                continue
            if queue.refuses_lists and publisher._payload_type is None:  # A type checker has inferred the list.
                self._findings.add_mistake(
                    repr(publisher), "its handler takes a batch: state the type of one message, as in Publisher[Order]"
                )

    def with_resolved_publishes(self, declaration: Declaration) -> Declaration:
        """Return the declaration with the queue of ``publishes=``, also in each case of a switch."""
        if declaration.switch is not None:
            cases = [
                case._replace(options={**case.options, "publishes": self.resolve(declaration, target)})
                if (target := case.options.get("publishes")) is not None
                else case
                for case in declaration.switch.cases
            ]
            declaration = msgspec.structs.replace(declaration, switch=declaration.switch._replace(cases=cases))
        if declaration.publishes is None:
            return declaration
        return msgspec.structs.replace(declaration, publishes=self.resolve(declaration, declaration.publishes))

    def resolve(self, declaration: Declaration, target: T) -> T | Publisher[object]:
        """Return a new `Publisher` if a subscriber's target names a handler, and otherwise the target itself."""
        for earlier_target, publisher in self._resolved:
            if earlier_target is target:
                return publisher
        if isinstance(target, Publisher) and target._handler is not None:
            publisher = copy(target)  # Several apps may share the subscriber.
        elif callable(target) and not isinstance(target, type):
            publisher = Publisher(target)
        else:
            return target

        assert publisher._handler is not None
        try:
            publisher._use_queue(self._find_queue(publisher._handler))
        except ValueError as error:
            self._findings.add_mistake(declaration.where, str(error), location_of(declaration.handler))
        self._resolved.append((target, publisher))
        return publisher
