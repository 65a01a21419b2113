"""Handlers that take headers of several types. The first two have the same parameters, and mean other headers."""

import asyncio
from datetime import datetime
from decimal import Decimal
from typing import Annotated
from uuid import UUID

from pydantic import Field

from streamfw import App, Attempt, Header, Message, subscriber


@subscriber("sales")
async def sell(party: Annotated[str, Header("buyer")], copies: Annotated[int, Header("copies")] = 1) -> str:
    return repr((party, copies))


@subscriber("purchases")
async def buy(party: Annotated[int, Header("seller")], copies: Annotated[bool, Header("copies")] = True) -> str:
    return repr((party, copies))


@subscriber("refunds")
def refund(
    message: str,
    delivery: Message,
    tenant: Annotated[UUID, Header("tenant")],
    *,
    limit: Annotated[Decimal, Header("limit"), Field(gt=0)],
    due: Annotated[datetime | None, Header("due")] = None,
    attempt: Annotated[int, Attempt],
) -> str:
    return repr((message, delivery.key, tenant, limit, due, attempt))


HEADERS = {
    "buyer": "7",
    "seller": "8",
    "tenant": "0195f3a2-7c1e-4b6d-9a58-2f1c0d3e4b5a",
    "limit": "19.90",
    "due": "2026-03-01T09:30:00",
}


async def main() -> None:
    async with App(sell, buy, refund, name="shop").running() as app:
        print(await app.request(sell, headers=HEADERS))
        print(await app.request(buy, headers=HEADERS))
        print(await app.request(refund, "sorry", key="ann", headers=HEADERS))


asyncio.run(main())
