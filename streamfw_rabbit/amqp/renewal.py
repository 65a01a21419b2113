"""Gives an open connection its new secret (``update-secret``), because a token's rights end when it expires."""

from __future__ import annotations

import logging

from streamfw.brokerkit.refreshing import keep_fresh
from streamfw.brokerkit.secrets import Secret
from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerClosed
from streamfw_rabbit.errors import DRIVER_ERRORS

from .connection import ServerConnection

log = logging.getLogger("streamfw.rabbit")


def keep_renewing(connection: ServerConnection, secret: Secret, sent: str, every: float) -> None:
    """See `keep_fresh`. A server that refuses the secret closes the connection, and the supervisor reports that."""

    async def send(current: str) -> None:
        try:
            await connection.library.update_secret(current, reason="the secret has changed")
        except DRIVER_ERRORS:
            raise BrokerClosed(f"the connection to {connection.where} has ended") from None

    trouble = Trouble(log, f"renewing the secret for RabbitMQ at {connection.where}")
    task = keep_fresh(connection.tasks, secret, sent, every, send, trouble)
    connection.ended.add_done_callback(lambda _: task.cancel())
