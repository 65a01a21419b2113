from visits import Visit

from streamfw import App, subscriber
from streamfw_postgres import Pool


@subscriber("visits", workers=1)
async def record(visit: Visit, pool: Pool) -> None:
    async with pool.acquire() as db:
        if not visit.is_dropped:
            for sql in visit.statements():
                await db.execute(sql)


app = App(record, name="tenants")
