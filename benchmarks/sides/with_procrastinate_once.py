"""procrastinate with a task that inserts a row. It ends the job in a second transaction, so a crash can repeat it."""

from .sales import Sale, session_maker
from .with_procrastinate import run
from .work import TRANSACTIONS, Order, Work


async def consume(work: Work) -> None:
    async def sell(order: Order) -> None:
        async with maker.begin() as session:
            session.add(Sale(id=order.id, customer=order.customer))
            await work.handle(order)

    maker = session_maker(work.plan.url)
    await run(work, sell, TRANSACTIONS, delete_jobs="successful")
