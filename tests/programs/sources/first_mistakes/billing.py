from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import App, subscriber


@subscriber("orders", transactional=True)
async def bill(order: int, db: AsyncSession) -> None:
    print("billed", order)


app = App(bill, name="shop", store="db", brokers={"db": "sqlite:///shop.db"})
