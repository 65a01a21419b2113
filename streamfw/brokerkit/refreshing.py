"""The option ``password_refresh``: an open connection gets its new secret, because a token's rights expire."""

from __future__ import annotations

import asyncio
import base64
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from streamfw.contracts.supervisor import Supervisor

from .secrets import Secret
from .trouble import Trouble

_SOONEST: Final = 1.0  # seconds between two reads when a token is about to expire


class _Claims(msgspec.Struct):
    exp: float


def keep_fresh(
    owner: Supervisor, secret: Secret, sent: str, every: float, send: Callable[[str], Awaitable[None]], trouble: Trouble
) -> asyncio.Task[None]:
    """Read the secret every `every` seconds, or at half of a token's remaining life, and send it if it has changed.

    `send` raises `BrokerClosed` if the connection has ended, and another `BrokerError` to be tried again. The caller
    cancels the task with the connection.
    """

    async def refresh() -> None:
        nonlocal sent
        await asyncio.sleep(min(every, max(_SOONEST, _life_of(sent) / 2)))
        current = await secret.read()
        if current != sent:
            await send(current)
            sent = current

    return owner.child().repeat("renewing the secret", refresh, retry=0.0, trouble=trouble)


def _life_of(token: str) -> float:
    """Return the seconds until a JWT expires. Other secrets last for ever."""
    try:
        _, claims, _ = token.split(".")
        return msgspec.json.decode(base64.urlsafe_b64decode(claims + "=="), type=_Claims).exp - time.time()
    except (ValueError, msgspec.DecodeError):
        return math.inf
