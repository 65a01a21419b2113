"""A handler that writes in the transaction of its message."""

from orders import Order
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import App, subscriber


@subscriber("orders", transactional=True)
async def ship(order: Order, session: AsyncSession) -> None:
    await session.execute(text("insert into shipment values (:order)"), {"order": repr(order)})


app = App(ship, name="shop")

if __name__ == "__main__":
    app.run()
