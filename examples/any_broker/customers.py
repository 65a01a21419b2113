"""A day in the shop: ``python customers.py 20``. This program is one more process of the shop while it runs."""

import asyncio
import sys

from shop import HOUR, Order, app
from sqlalchemy import func, select
from tables import Step, new_session

CUSTOMERS = ("ada", "bob", "eve")


async def place(order: Order) -> None:
    """The message is sent if the row is committed, and only then."""
    async with new_session.begin() as session:
        session.add(Step(what="ordered", about=str(order.id)))
        await app.publish("orders", order, key=order.customer, using=session)


async def wait_for(what: str, count: int) -> None:
    while True:
        async with new_session() as session:
            found = await session.scalar(select(func.count()).where(Step.what == what))
        if found is not None and found >= count:
            print(found, what, flush=True)
            return
        await asyncio.sleep(0.1)


async def main(count: int) -> None:
    orders = [Order(number, CUSTOMERS[number % 3]) for number in range(1, count + 1)]
    unpaid = orders[4::5]
    async with app.running():
        for order in orders:
            await place(order)
        await wait_for("sold", count)
        for order in orders:
            if order in unpaid:
                await app.reschedule("reminders", 0, message_id=f"reminder-{order.id}")
            else:
                await app.publish("payments", order.id)
        customers = {order.customer for order in orders}
        for customer in customers:
            await app.publish("newsletters", customer)
            await app.reschedule("invoices", 0, unique_key=customer)
        await wait_for("shipped", count)
        await wait_for("reminded", len(unpaid))
        await wait_for("invoiced", len(customers))
        await wait_for("reported", 1)
        for order in orders:  # until the payments have cancelled all other reminders
            while await app.reschedule("reminders", HOUR, message_id=f"reminder-{order.id}"):  # noqa: ASYNC110
                await asyncio.sleep(0.1)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
