from typing import Annotated

import notices
import service
from httpx import AsyncClient
from messaging import OrderPlaced, app
from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import DeadLetter, State

app.include(notices.router)


@app.subscriber("orders.placed", transactional=True, workers=8, attempts=10, on_error={service.NoDelivery: DeadLetter})
async def ship(event: OrderPlaced, session: AsyncSession, carrier: Annotated[AsyncClient, State]) -> None:
    await service.ship_order(session, carrier, event.order_id)
