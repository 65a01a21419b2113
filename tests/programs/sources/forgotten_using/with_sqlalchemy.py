"""Views that write with SQLAlchemy and publish. The program prints the name of each view that is refused."""

import asyncio

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from streamfw import App, outside_transaction
from streamfw.errors import BrokerRefused

SELL = text("insert into sale default values")

app = App(name="shop")
engine = create_async_engine("postgresql+asyncpg://")


async def forgets_using():
    async with AsyncSession(engine) as session:
        await session.execute(SELL)
        await app.publish("sold", "rolled back")


async def cancels_without_using():
    async with engine.connect() as connection:
        await connection.execute(SELL)
        await app.cancel("sold", unique_key="reminder")


async def publishes_after_the_commit():
    async with AsyncSession(engine) as session:
        await session.execute(SELL)
        await session.commit()
        await app.publish("sold", "lost", using=session)


async def publishes_after_the_commit_of_a_connection():
    async with engine.connect() as connection:
        await connection.execute(SELL)
        await connection.commit()
        await connection.execute(text("select 1"))
        await app.publish("sold", "lost", using=connection)


async def commits_again():
    async with AsyncSession(engine) as session:
        await session.execute(SELL)
        await session.commit()
        await app.publish("sold", "committed again", using=session)
        await session.commit()


async def fails_after_the_publish():
    for scope in (AsyncSession(engine), engine.connect()):
        try:
            async with scope as caller:
                await caller.execute(SELL)
                await caller.commit()
                await app.publish("sold", "failed", using=caller)
                raise LookupError
        except LookupError:
            pass


async def abandons_the_second_sale():
    async with AsyncSession(engine) as session:
        await session.commit()
        await app.publish("sold", "abandoned", using=session)
        await session.execute(SELL)


async def publishes_first_in_a_loop():
    async with AsyncSession(engine) as session:
        for _ in range(2):
            await app.publish("sold", "announced")
            await session.execute(SELL)
            await session.commit()


async def reports_progress():
    async with AsyncSession(engine) as session:
        await session.execute(SELL)
        with outside_transaction():
            await app.publish("sold", "progress")


async def runs_in_a_test_fixture():
    async with engine.connect() as connection:
        await connection.execute(SELL)
        async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session:
            await session.execute(SELL)
            await session.commit()
            await app.publish("sold", "tested")


async def forgets_using_in_a_test_fixture():
    async with engine.connect() as connection:
        await connection.begin()
        async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session:
            await session.execute(SELL)
            await app.publish("sold", "rolled back")


async def main():
    async with app.running():
        for view in (
            forgets_using,
            cancels_without_using,
            publishes_after_the_commit,
            publishes_after_the_commit_of_a_connection,
            commits_again,
            fails_after_the_publish,
            abandons_the_second_sale,
            publishes_first_in_a_loop,
            reports_progress,
            runs_in_a_test_fixture,
            forgets_using_in_a_test_fixture,
        ):
            try:
                await view()
            except BrokerRefused:
                print(view.__name__)
    await engine.dispose()


asyncio.run(main())
