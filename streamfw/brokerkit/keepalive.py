"""TCP keepalive for every connection to a server.

A NAT or a load balancer forgets a connection that is idle for some minutes, and may tell neither end. The next command
then waits for its timeout, and its outcome is unknown. Probes prevent that, and end a connection whose peer has gone.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final

IDLE_OPTION: Final = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # the latter on macOS
# The first probe after 30 s, and the end after another 30 s without an answer. Systems begin after two hours.
IDLE: Final = 30
INTERVAL: Final = 10
PROBES: Final = 3
_TIMES: Final = {IDLE_OPTION: IDLE, "TCP_KEEPINTVL": INTERVAL, "TCP_KEEPCNT": PROBES}


def keep_alive(transport: asyncio.BaseTransport) -> None:
    """Switch the probes on. Does nothing for a Unix socket or a closed one. An option that the system lacks keeps the
    system's value."""
    own = transport.get_extra_info("socket")
    if own is None or own.family not in (socket.AF_INET, socket.AF_INET6):
        return
    with suppress(OSError):  # the connection has ended already, which its next use reports
        own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TIMES.items():
            if hasattr(socket, name):
                own.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
