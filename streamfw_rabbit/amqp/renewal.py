"""Gives an open connection its new secret (``update-secret``), because a token's rights end when it expires."""

from __future__ import annotations

import logging

from streamfw.brokerkit.refreshing import start_secret_refresh
from streamfw.brokerkit.secrets import Secret
from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerClosed
from streamfw_rabbit.errors import DRIVER_ERRORS

from .connection import ServerConnection

log = logging.getLogger("streamfw.rabbit")


def keep_secret_fresh(connection: ServerConnection, secret: Secret, sent_secret: str, interval: float) -> None:
    """Send a changed secret to an open connection (``update-secret``), because a token's rights end when it expires.

    See `start_secret_refresh`. A server that refuses the secret closes the connection, and the supervisor reports that.
    """

    async def send(current: str) -> None:
        try:
            await connection.library.update_secret(current, reason="the secret has changed")
        except DRIVER_ERRORS:
            raise BrokerClosed(f"the connection to {connection.address} has ended") from None

    trouble = Trouble(log, f"renewing the secret for RabbitMQ at {connection.address}")
    task = start_secret_refresh(connection.tasks, secret, sent_secret, interval, send, trouble)
    connection.ended.add_done_callback(lambda _: task.cancel())
