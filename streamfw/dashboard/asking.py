"""Lets one request ask a broker."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from starlette.exceptions import HTTPException

from streamfw.broker import Connection

from .brokers import BrokerWatcher
from .watching import reason_of

ANSWER_TIME: Final = 60.0  # seconds for the answer of a broker


@asynccontextmanager
async def asking(broker: BrokerWatcher, patience: float | None = ANSWER_TIME) -> AsyncIterator[Connection]:
    """Connect for one request. Turns errors into a page."""
    try:
        async with asyncio.timeout(patience), broker.visit() as connection:
            yield connection
    except HTTPException:
        raise
    except Exception as error:
        raise HTTPException(503, f"Broker {broker.url}: {reason_of(error)}") from None
