"""Publishing within the server's ``max_allowed_packet``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, cast

from streamfw.brokerkit import header_column
from streamfw.brokerkit.sql.database import Dialect, Session
from streamfw.brokerkit.sql.inserts import Inserts
from streamfw.brokerkit.sql.queues import Queues
from streamfw.errors import PublishError, TooLarge
from streamfw.message import Outgoing

from .session import MySqlSession

__all__ = ["PacketQueues"]

_BESIDES: Final = 8192  # bytes for the statement, and for the headers that a dead letter adds


class PacketQueues(Queues):
    """See `Queues`. The server would end the session for a statement of more than `packet` bytes."""

    def __init__(
        self, dialect: Dialect, max_body: int, on_stored: Callable[[Iterable[str]], None], packet: int, inserts: Inserts
    ) -> None:
        super().__init__(dialect, max_body, on_stored)
        self._packet, self.inserts = packet, inserts

    async def _store(self, session: Session, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        answers = await super()._store(session, messages)
        if self.inserts and self.inserts.routes:  # or an error of these rows would be taken for that of the next
            await cast(MySqlSession, session).flush()
        return answers

    def refusal(self, message: Outgoing) -> PublishError | None:
        """See `Queues.refusal`. A statement has two digits for each byte."""
        if (error := super().refusal(message)) is not None:
            return error
        size = len(message.body) + 4 * (len(message.message_id) + len(message.key or ""))
        size += len(header_column.encode(message.headers) or b"")
        if (needed := 2 * size + _BESIDES) <= self._packet:
            return None
        why = f"it needs max_allowed_packet={needed}, and MySQL has {self._packet}: raise that setting of the server"
        return TooLarge(why, name=message.name, message_id=message.message_id)
