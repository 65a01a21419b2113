"""CPU per commit with an event, and with a row added by hand: ``python -m benchmarks.blocking_publish [URL]``.

Each commit adds an order through a blocking session of SQLAlchemy. One side then publishes with ``using=session``, and
the other adds a row to an outbox table of its own. The time is that of this process, so it includes SQLite but no
server. The default is a temporary SQLite file: set ``TMPDIR=/dev/shm``, or the disk hides the difference. Another URL
must name a database for tests, because the tables and messages stay there.
"""

import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import Callable

import msgspec
from sqlalchemy import Engine, LargeBinary, String, create_engine, make_url
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from streamfw import App
from streamfw.integrations.sync import SyncApp

COMMITS = 200
ROUNDS = 15
DRIVERS = {"postgres": "postgresql+psycopg", "postgresql": "postgresql+psycopg", "mysql": "mysql+pymysql"}


class Base(DeclarativeBase):
    """The service's tables."""


class Order(Base):
    """The row that both sides add."""

    __tablename__ = "benchmark_order"
    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[str] = mapped_column(String(100))


class OutboxRow(Base):
    """An event that is stored by hand."""

    __tablename__ = "benchmark_outbox"
    id: Mapped[int] = mapped_column(primary_key=True)
    message_id: Mapped[str] = mapped_column(String(36))
    name: Mapped[str] = mapped_column(String(100))
    body: Mapped[bytes] = mapped_column(LargeBinary)


class OrderPlaced(msgspec.Struct):
    """The event."""

    item: str


def add_row(session: Session) -> None:
    """Store the event by hand."""
    session.add(OutboxRow(message_id=str(uuid.uuid4()), name="orders", body=msgspec.json.encode(OrderPlaced("tea"))))


def cpu_per_commit(engine: Engine, add_event: Callable[[Session], object]) -> float:
    """Return the mean of one round, in microseconds."""
    began = time.process_time()
    for _ in range(COMMITS):
        with Session(engine) as session, session.begin():
            session.add(Order(item="tea"))
            add_event(session)
    return (time.process_time() - began) / COMMITS * 1e6


def compare(url: str) -> None:
    """Print the median of each side, and their ratio. The sides take turns, so that other load affects both alike."""
    address = make_url(url)
    engine = create_engine(address.set(drivername=DRIVERS.get(address.drivername, address.drivername)))
    Base.metadata.create_all(engine)
    events = SyncApp(App(broker=url, name="benchmark"))
    events.publish("orders", OrderPlaced("tea"))  # starts the app, which creates its tables and the queue
    events.close()

    def publish(session: Session) -> None:
        events.publish("orders", OrderPlaced("tea"), using=session)

    rounds = [(cpu_per_commit(engine, publish), cpu_per_commit(engine, add_row)) for _ in range(ROUNDS)]
    engine.dispose()
    with_event, by_hand = map(statistics.median, zip(*rounds, strict=True))
    print(f"{with_event:.0f} us with an event, {by_hand:.0f} us with a row by hand, ratio {with_event / by_hand:.2f}")


def main(url: str | None = None) -> None:
    """Compare both sides on `url`."""
    with tempfile.TemporaryDirectory() as folder:
        compare(url or f"sqlite:///{folder}/benchmark.db")


if __name__ == "__main__":
    main(*sys.argv[1:])
