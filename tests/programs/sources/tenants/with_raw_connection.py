from sqlalchemy.orm import Session
from visits import OPTIONS, Visit

from streamfw import App, subscriber


@subscriber("visits", **OPTIONS)
def record(visit: Visit, session: Session) -> None:
    for sql in visit.statements():
        session.connection().connection.cursor().execute(sql)
    visit.end()


app = App(record, name="tenants")
