"""Finds the id under which an inbox marks a message, and warns if that id is missing or ambiguous."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from streamfw.component import UsingSubscriber
from streamfw.message import Message
from streamfw.message.delivery import Delivery

from .first_names import FirstNames
from .identity import Scope
from .names import name_finder, reads_several_names
from .state import InboxState

logger = logging.getLogger("streamfw")
_NO_ID: Final = (
    "%s: a message has no id, so the inbox handles it and others like it every time: let the publisher set a message "
    "id, or give Inbox(key=) a function that identifies them"
)
_NO_NAMES: Final = (
    "%s: the store of its inbox has no tags (Marks.tagged), so of two messages with one id and different names, one is "
    "skipped: give them different ids, or let Inbox(key=) include the name"
)
SEVERAL_NAMES: Final = (
    "%s: one key of its inbox can arrive under several topics, subjects or routing keys, and is then handled once for "
    "each: write Inbox(key=.., per_name=False) to handle it once in all, or per_name=True to keep this"
)
_SHARED_ROUTE: Final = (
    "%s: a retry loop returns messages by the exchange and routing key of other events, so after a restart the inbox "
    "can skip one of two events with the same id or key: give the loop a routing key of its own"
)


def message_id(message: Message) -> str:
    """The default `key` of an inbox."""
    return message.message_id


class Identifier:
    """The ids of one subscriber, whose marks are stored under `consumer`. For `key` and `per_name`, see `Inbox`."""

    def __init__(
        self,
        state: InboxState,
        subscriber: UsingSubscriber,
        scope: Scope,
        key: Callable[[Message], str | None],
        per_name: bool | None,
        falls_back_to_id: bool,
    ) -> None:
        subscription = subscriber.subscription
        self.consumer = f"{subscription.group}/{subscription.name}"
        self._state = state
        self._where = subscriber.where
        self._scope = scope
        self._key = key
        self._falls_back_to_id = falls_back_to_id
        self._names_of = name_finder(subscription) if per_name in (None, True) else None
        # If the options show several names, the build has warned already.
        self._watches_names = per_name is None and key is not message_id and not reads_several_names(subscription)
        self._first_names = FirstNames()
        self._warned: set[str] = set()

    def identify(self, message: Message) -> str | None:
        """Return the id of a message's mark. None: it gets no mark, and is always handled."""
        identity = self._key(message)
        if self._falls_back_to_id and identity in (None, ""):
            identity = message.message_id
        if identity is message.message_id and isinstance(message, Delivery) and message.local_id:
            identity = ""
        if identity == "":
            self._warn_once(_NO_ID)
        if identity is None or identity == "":
            return None
        name, latest = (None, None) if self._names_of is None else self._names_of(message)
        self._first_names.note(name)
        if self._watches_names and len(self._first_names) > 1:
            self._warn_once(SEVERAL_NAMES)
        if latest not in (None, name) and latest in self._first_names:
            self._warn_once(_SHARED_ROUTE)
            latest = name
        if self._state.marks.tagged:
            return self._scope.mark_id(identity, message, name, latest)
        if name is not None:
            self._warn_once(_NO_NAMES)
        return identity

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            logger.warning(text, self._where)
