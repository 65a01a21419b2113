from visits import OPTIONS, Visit

from streamfw import App, subscriber
from streamfw_postgres import Transaction


@subscriber("visits", **OPTIONS)
async def record(visit: Visit, db: Transaction) -> None:
    for sql in visit.statements():
        await db.execute(sql)
    visit.end()


app = App(record, name="tenants")
