"""An export that reads only the first row of a `COPY`. The first time, one handler leaves the other rows unread."""

from sqlalchemy import text
from sqlalchemy.orm import Session

from streamfw import App, subscriber

careless = {5}


@subscriber("exports", transactional=True)
def export(number: int, session: Session) -> None:
    session.execute(text("insert into export values (:number)"), {"number": number})
    cursor = session.connection().connection.driver_connection.cursor()
    with cursor.copy("copy (select generate_series(1, 3)) to stdout") as copy:
        for _ in copy:
            if number in careless:
                careless.remove(number)
                break


app = App(export, name="exports")
