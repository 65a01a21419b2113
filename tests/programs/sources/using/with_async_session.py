"""A till on an async session for the URL in the argument. It cancels one sale, and completes another."""

import asyncio
import sys

from sales import OPTIONS, RECEIPT, app
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine


async def main() -> None:
    engine = create_async_engine(sys.argv[1])
    async with AsyncSession(engine) as session:
        async with session.begin() as transaction:
            await app.publish("receipts", b"cancelled", using=session)
            await transaction.rollback()
        async with session.begin():
            await app.publish("receipts", RECEIPT, using=session, **OPTIONS)
            await app.publish_many("receipts", [b"", RECEIPT], using=session)
    await engine.dispose()


asyncio.run(main())
