from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from visits import OPTIONS, Visit

from streamfw import App, subscriber


@subscriber("visits", **OPTIONS)
async def record(visit: Visit, session: AsyncSession) -> None:
    for sql in visit.statements():
        await session.execute(text(sql))
    visit.end()


app = App(record, name="tenants")
