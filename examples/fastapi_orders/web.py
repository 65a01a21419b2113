from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

import notices
import service
from db import new_session
from fastapi import Depends, FastAPI, Request
from httpx import AsyncClient
from messaging import resources
from worker import app

from streamfw.integrations.asgi import lifespan, liveness, readiness
from streamfw.observe import configure_logging


@asynccontextmanager
async def web_resources(api: FastAPI) -> AsyncIterator[dict[str, AsyncClient]]:
    async with resources() as carrier:
        yield {"carrier": carrier}


configure_logging()
api = FastAPI(lifespan=lifespan(app, web_resources, subscribe=False))
api.add_route("/health/live", liveness(app))
api.add_route("/health/ready", readiness(app))


async def get_carrier(request: Request) -> AsyncClient:
    carrier: AsyncClient = request.state.carrier
    return carrier


@api.get("/shipping-cost/{city}")
async def shipping_cost(city: str, carrier: Annotated[AsyncClient, Depends(get_carrier)]) -> int:
    return await service.shipping_cost(carrier, city)


@api.post("/orders/{city}", status_code=202)
async def place_order(city: str) -> int:
    async with new_session.begin() as session:
        order = await service.place_order(session, city)
    return order.id


@api.post("/reminders/{order_id}", status_code=202)
async def remind(order_id: int) -> None:
    await app.publish(notices.remind, order_id)
