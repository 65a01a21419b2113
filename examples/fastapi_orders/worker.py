from typing import Annotated

import service
from httpx import AsyncClient
from messaging import OrderPlaced, OrderShipped, app
from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import DeadLetter, State


@app.subscriber("orders.placed", transactional=True, workers=8, attempts=10, on_error={service.NoDelivery: DeadLetter})
async def ship(event: OrderPlaced, session: AsyncSession, carrier: Annotated[AsyncClient, State]) -> None:
    await service.ship_order(session, carrier, event.order_id)


@app.subscriber("orders.shipped", attempts=10)
async def notify(event: OrderShipped) -> None:
    print(f"order {event.order_id} is in {event.parcel}")
