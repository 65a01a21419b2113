"""A publish of a session that is bound to a connection counts exactly if the session's rows stay."""

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import Session

from streamfw import App, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.testing import SyncTestApp

ENDS = {
    "commit": lambda session, connection: session.commit(),
    "rollback": lambda session, connection: session.rollback(),
    "close": lambda session, connection: session.close(),
    "close in a savepoint": lambda session, connection: session.close(),
    "close, and the owner rolls back": lambda session, connection: (session.close(), connection.rollback()),
    "the owner commits": lambda session, connection: connection.commit(),
}


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint", "rollback_only", "control_fully"])
@pytest.mark.parametrize("begun", ["nothing", "transaction", "savepoint"])
@pytest.mark.filterwarnings("ignore:.*transaction already deassociated")
def test_a_message_ends_like_the_rows(mode, begun):
    engine = create_engine("sqlite://", connect_args={"isolation_level": None})
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("begin"))
    with engine.begin() as connection:
        connection.execute(text("create table orders (ending)"))
    handled = []

    @subscriber("orders")
    def ship(ending: str) -> None:
        handled.append(ending)

    app = App(ship)
    stored = []
    with SyncTestApp(app) as tb:
        for ending, end in ENDS.items():
            with engine.connect() as connection:
                if begun != "nothing":
                    connection.begin()
                if begun == "savepoint":
                    connection.begin_nested()
                with Session(connection, join_transaction_mode=mode) as session:
                    if ending == "close in a savepoint":
                        session.begin_nested()
                    session.execute(text("insert into orders values (:ending)"), {"ending": ending})
                    SyncApp(app).publish("orders", ending, using=session)
                    end(session, connection)
                stored += connection.scalars(text("select * from orders where ending = :ending"), {"ending": ending})
                connection.commit()
        tb.settle()
        assert [message.value for message in tb.published("orders")] == handled == stored
    assert "commit" in stored
    engine.dispose()
