"""The programs of `test_bystanders`. Each needs a process in which no app has listened to SQLAlchemy yet."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from multiprocessing import get_context

from sqlalchemy import Engine, Pool, create_engine, event, text
from sqlalchemy.event import attr
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from streamfw import App, outside_transaction, subscriber
from streamfw.errors import BrokerRefused
from streamfw.integrations.sync import SyncApp

URL = "sqlite:///broker.db"


class Base(DeclarativeBase): ...


class Sale(Base):
    __tablename__ = "sale"
    id: Mapped[int] = mapped_column(primary_key=True)


engine = create_engine("sqlite://")
Base.metadata.create_all(engine)
new_session = sessionmaker(engine)
OF_SESSIONS = "after_commit after_transaction_create after_transaction_end after_begin transient_to_pending"
EVENTS = {**dict.fromkeys(OF_SESSIONS.split(), new_session), "checkout": Pool, "do_execute": Engine}


def add():
    with new_session.begin() as session:
        session.add(Sale())


def add_many():
    with new_session.begin() as session:
        session.add_all(Sale() for _ in range(20))


def get():
    with new_session() as session:
        session.get(Sale, 1)


def update():
    with new_session.begin() as session:
        session.get(Sale, 1)
        session.execute(text("update sale set id = 1 where id = 1"))


def select():
    with new_session() as session:
        session.execute(text("select 1"))


def first_publish():
    with closing(SyncApp(App(broker=URL))) as events, Session(create_engine(URL)) as session:
        events.publish("sold", 1)
        events.publish("sold", 2, using=session)
        session.commit()


def first_publish_in_a_thread():
    with ThreadPoolExecutor() as threads:
        threads.submit(first_publish).result()


def during_a_listener(name, step):
    is_called = threading.Event()

    @event.listens_for(EVENTS[name], name)
    def listener(*_):
        if not is_called.is_set():
            is_called.set()
            step()

    add()
    assert is_called.is_set()


def listeners():
    for name in EVENTS:
        for step in (first_publish, first_publish_in_a_thread):
            child = get_context("fork").Process(target=during_a_listener, args=(name, step))
            child.start()
            child.join()
            if child.exitcode:
                print(name, step.__name__)


def transactional_app():
    @subscriber("orders", transactional="default")
    async def audit(order: int): ...

    during_a_listener("do_execute", App(audit, broker="memory://").build)


def interrupted_statement():
    """A thread stops where Python may switch threads: it has an iterator over no listeners, and has not used it yet."""
    has_stopped, may_go_on = threading.Event(), threading.Lock()

    class _EmptyListener:
        def __iter__(self):
            listeners = iter(self.parent_listeners)
            if self.name == "do_execute":
                has_stopped.set()
                may_go_on.acquire(timeout=10)
            return listeners

    event.listen(Engine, "handle_error", print)  # as Sentry does; each statement now looks for listeners
    attr._EmptyListener.__iter__ = _EmptyListener.__iter__
    may_go_on.acquire()
    with ThreadPoolExecutor() as threads:
        statement = threads.submit(select)
        has_stopped.wait()
        App().build()
        may_go_on.release()
        statement.result()


def calls_of(work):
    work()
    kinds = []
    sys.setprofile(lambda frame, kind, value: kinds.append(kind))
    work()
    sys.setprofile(None)
    return kinds.count("call")


def cost():
    before = {work: calls_of(work) for work in (add_many, add, get, update, select)}
    first_publish()
    print(*(calls_of(work) / calls for work, calls in before.items()))


def one_escape():
    with closing(SyncApp(App(broker=URL))) as events, new_session.begin() as session:
        session.add(Sale())
        events.publish("sold", 1)


def locked_write():
    refusals = asyncio.Queue()

    @subscriber("orders", transactional=True)
    async def audit(order: int):
        try:
            with outside_transaction(), create_engine(URL).begin() as connection:
                connection.execute(text("delete from streamfw_process"))
        except BrokerRefused as error:
            refusals.put_nowait(error)

    async def main():
        async with asyncio.timeout(60), App(audit, name="default", broker=URL).running() as app:
            await app.publish("orders", 1)
            print(await refusals.get())

    event.listen(Engine, "do_execute", lambda *_: None)
    asyncio.run(main())


globals()[sys.argv[1]]()
