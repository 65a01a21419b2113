"""A handler whose session has the broker's own engine. It prints how long that engine waits for a connection."""

from sqlalchemy.orm import Session

from streamfw import App, subscriber


@subscriber("orders", transactional=True)
def sell(order: int, session: Session) -> None:
    print(session.connection().connection.driver_connection.info.get_parameters()["connect_timeout"])


app = App(sell, name="shop")
