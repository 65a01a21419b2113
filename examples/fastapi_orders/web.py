from typing import Annotated

import service
from db import new_session
from fastapi import Depends, FastAPI
from httpx import AsyncClient
from messaging import app

from streamfw.integrations.asgi import lifespan, liveness, readiness
from streamfw.observe import configure_logging

configure_logging()
api = FastAPI(lifespan=lifespan(app))
api.add_route("/health/live", liveness(app))
api.add_route("/health/ready", readiness(app))


async def get_carrier() -> AsyncClient:
    return next(value for value in app.state if type(value) is AsyncClient)  # not a subclass


@api.get("/shipping-cost/{city}")
async def shipping_cost(city: str, carrier: Annotated[AsyncClient, Depends(get_carrier)]) -> int:
    return await service.shipping_cost(carrier, city)


@api.post("/orders/{city}", status_code=202)
async def place_order(city: str) -> int:
    async with new_session.begin() as session:
        order = await service.place_order(session, city)
    return order.id
