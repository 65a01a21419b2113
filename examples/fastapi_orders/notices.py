from db import Order
from messaging import OrderShipped
from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import Router

router = Router(attempts=10)


@router.subscriber("orders.shipped")
async def notify(event: OrderShipped) -> None:
    print(f"order {event.order_id} is in {event.parcel}")


@router.subscriber("orders.reminders")
async def remind(order_id: int) -> None:
    print(f"a reminder of order {order_id}")


@router.every(hours=1, transactional=True)
async def report(session: AsyncSession) -> None:
    waiting = await session.scalar(select(func.count()).where(Order.parcel.is_(None)))
    print(f"orders without a parcel: {waiting}")
