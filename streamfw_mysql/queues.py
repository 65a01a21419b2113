"""Publishing within the server's ``max_allowed_packet``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import cast

from streamfw.brokerkit import header_column
from streamfw.brokerkit.sql.database import Dialect, Session
from streamfw.brokerkit.sql.inserts import Inserts
from streamfw.brokerkit.sql.queues import Queues
from streamfw.errors import PublishError, TooLarge
from streamfw.message import Outgoing

from .session import MySqlSession


class PacketQueues(Queues):
    """See `Queues`. The server would end the session for a statement that is too long."""

    def __init__(
        self, dialect: Dialect, max_body: int, on_stored: Callable[[Iterable[str]], None], inserts: Inserts
    ) -> None:
        super().__init__(dialect, max_body, on_stored)
        self.inserts = inserts

    async def _store(self, session: Session, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        answers = await super()._store(session, messages)
        if self.inserts and self.inserts.routes:  # or an error of these rows would be taken for that of the next
            await cast(MySqlSession, session).flush()
        return answers

    def refusal(self, message: Outgoing) -> PublishError | None:
        """See `Queues.refusal`."""
        if (error := super().refusal(message)) is not None:
            return error
        size = len(message.body) + 4 * (len(message.message_id) + len(message.key or ""))
        size += len(header_column.encode(message.headers) or b"")
        if (why := self.dialect.size_refusal(size)) is None:
            return None
        return TooLarge(why, name=message.name, message_id=message.message_id)
