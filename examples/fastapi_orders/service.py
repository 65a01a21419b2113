from db import Order
from httpx import AsyncClient
from messaging import OrderPlaced, OrderShipped, app
from sqlalchemy.ext.asyncio import AsyncSession


class NoDelivery(Exception):
    """The carrier does not deliver to this city."""


async def shipping_cost(carrier: AsyncClient, city: str) -> int:
    response = await carrier.get("/cost", params={"city": city})
    return response.raise_for_status().json()


async def place_order(session: AsyncSession, city: str) -> Order:
    order = Order(city=city)
    session.add(order)
    await session.flush()  # assigns the id
    await app.publish("orders.placed", OrderPlaced(order_id=order.id), using=session)
    return order


async def ship_order(session: AsyncSession, carrier: AsyncClient, order_id: int) -> None:
    order = await session.get(Order, order_id)
    assert order is not None  # it was committed together with the event
    headers = {"Idempotency-Key": f"order-{order.id}"}  # a retry repeats this call
    response = await carrier.post("/parcels", params={"city": order.city}, headers=headers)
    if response.status_code == 422:
        raise NoDelivery(order.city)
    order.parcel = response.raise_for_status().json()
    await app.publish("orders.shipped", OrderShipped(order_id=order.id, parcel=order.parcel), using=session)
