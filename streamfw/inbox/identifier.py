"""Finds the id under which an inbox marks a message, and warns if that id is missing or ambiguous.

An inbox skips duplicates by storing a *mark* for each handled message. The id of a mark starts from the message's
*identity*, which the inbox's `key` function returns. By default that is the message id. If a subscriber reads several
names, the name is added, because events on different topics may have the same id. A store with *tags* can keep such
facts beside the id; see `mark_ids.py`.

A message's *name* is the topic, subject or route that it was published to. A *detour* is a retry loop through a dead
letter exchange of RabbitMQ, from which a message returns under another name.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from streamfw.component import UsingSubscriber
from streamfw.message import Message
from streamfw.message.delivery import Delivery

from .mark_ids import MarkScope
from .message_names import name_finder, reads_several_names
from .state import InboxState

_MAX_FIRST_NAMES: Final = 1000  # A routing key may contain an id, so the names need a limit.
logger = logging.getLogger("streamfw")
_NO_ID_WARNING: Final = (
    "%s: a message has no id, so the inbox handles it and others like it every time: let the publisher set a message "
    "id, or give Inbox(key=) a function that identifies them"
)
_NO_TAGS_WARNING: Final = (
    "%s: the store of its inbox has no tags (Marks.tagged), so of two messages with one id and different names, one is "
    "skipped: give them different ids, or let Inbox(key=) include the name"
)
SEVERAL_NAMES_WARNING: Final = (
    "%s: one key of its inbox can arrive under several topics, subjects or routing keys, and is then handled once for "
    "each: write Inbox(key=.., per_name=False) to handle it once in all, or per_name=True to keep this"
)
_SHARED_ROUTE_WARNING: Final = (
    "%s: a retry loop returns messages by the exchange and routing key of other events, so after a restart the inbox "
    "can skip one of two events with the same id or key: give the loop a routing key of its own"
)


class FirstNames(set[str | None]):
    """The names (topics, subjects or routes) under which new messages have reached one subscriber of this process.

    Release 0.7 knew a returned message only by its new name. To stay compatible, a mark also has the name under which
    its message has returned from a detour. If new messages have that name too, two events with one identity would count
    as one. So that name is left out once it is in this set.

    No name is ever removed, because a message must keep the mark with which its transaction has begun.
    """

    def record(self, name: str | None) -> None:
        """Add the name of a message, unless the set is full."""
        if len(self) < _MAX_FIRST_NAMES:
            self.add(name)


def message_id(message: Message) -> str:
    """The default `key` of an inbox."""
    return message.message_id


class MessageIdentifier:
    """Finds the mark ids for one subscriber, whose marks are stored under `consumer`.

    For `key` and `per_name`, see `Inbox`. `falls_back_to_id`: a message for which `key` returns nothing is marked by
    its message id.
    """

    def __init__(
        self,
        state: InboxState,
        subscriber: UsingSubscriber,
        scope: MarkScope,
        key: Callable[[Message], str | None],
        per_name: bool | None,
        falls_back_to_id: bool,
    ) -> None:
        subscription = subscriber.subscription
        self.consumer = f"{subscription.group}/{subscription.name}"
        self._state = state
        self._where = subscriber.where  # names the subscriber in warnings
        self._scope = scope
        self._key = key
        self._falls_back_to_id = falls_back_to_id
        self._names_of = name_finder(subscription) if per_name in (None, True) else None  # None if names do not count
        # Whether to warn when a second name arrives. That is for a custom `key` without `per_name`. If the
        # subscription's options show several names, the build has warned already.
        self._warns_of_several_names = (
            per_name is None and key is not message_id and not reads_several_names(subscription)
        )
        self._first_names = FirstNames()
        self._warned: set[str] = set()  # the warnings that were logged

    def identify(self, message: Message) -> str | None:
        """Return the id of a message's mark. None: it gets no mark, and is always handled."""
        identity = self._key(message)
        if self._falls_back_to_id and identity in (None, ""):
            identity = message.message_id
        # With `local_id`, this process has made up the id. A copy would get another, so the id is useless.
        if identity is message.message_id and isinstance(message, Delivery) and message.local_id:
            identity = ""
        if identity == "":
            self._warn_once(_NO_ID_WARNING)
        if identity is None or identity == "":
            return None
        name, returned_as = (None, None) if self._names_of is None else self._names_of(message)
        self._first_names.record(name)
        if self._warns_of_several_names and len(self._first_names) > 1:
            self._warn_once(SEVERAL_NAMES_WARNING)
        if returned_as not in (None, name) and returned_as in self._first_names:
            self._warn_once(_SHARED_ROUTE_WARNING)
            returned_as = name  # Leave the name of the detour out of the mark.
        if self._state.marks.tagged:
            return self._scope.mark_id(identity, message, name, returned_as)
        if name is not None:
            self._warn_once(_NO_TAGS_WARNING)
        return identity

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            logger.warning(text, self._where)
