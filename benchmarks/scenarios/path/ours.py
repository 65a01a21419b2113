"""The path with streamfw. Each role is an app, so none wakes another within the process."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.common import rabbit_queue
from benchmarks.common.clients import ORM, Db, Sell, Write, seller, sessions_at
from benchmarks.common.marks import WORKERS
from benchmarks.common.orders import Order
from benchmarks.common.topic import NAME
from streamfw import App, subscriber
from streamfw.inbox import Inbox
from streamfw.orm.sqlalchemy import Sessions
from streamfw.outbox import Outbox
from streamfw_postgres import Transaction

from .shop import GROUP, KAFKA, POSTGRES, RABBIT, Shop


class Ours(Shop):
    outbox = "streamfw.message"
    marks = "streamfw.inbox"
    joins = False

    def selling(self) -> AbstractAsyncContextManager[Sell]:
        async def publish(db: Db, order: Order) -> None:
            await app.publish(NAME, order, key=order.customer, using=db)

        app = self._app()
        return seller(self.client, self.route.dsn, publish)

    def relaying(self) -> AbstractAsyncContextManager[object]:
        return self._app(relay=True).running()

    @asynccontextmanager
    async def handling(self, ship: Write) -> AsyncIterator[None]:
        source = rabbit_queue.source() if self.route.via == RABBIT else NAME
        group = "default" if self.route.via == RABBIT else GROUP
        subscribe = subscriber(source, group=group, workers=WORKERS, transactional=True, middleware=[Inbox()])

        async def with_connection(order: Order, db: Transaction) -> None:
            await ship(db, order)

        async def with_session(order: Order, session: AsyncSession) -> None:
            await ship(session, order)

        async def with_own_session(order: Order) -> None:
            async with maker.begin() as session:
                await ship(session, order)

        async with sessions_at(self.route.dsn) as maker:
            if self.joins:
                app = self._app(subscribe(with_own_session), components=[Sessions(maker, join=True)])
            elif self.client == ORM:
                app = self._app(subscribe(with_session), components=[Sessions(maker)])
            else:
                app = self._app(subscribe(with_connection))
            async with app.running():
                yield

    def _app(self, *handlers: Callable[..., object], relay: bool = False, components: Sequence[Sessions] = ()) -> App:
        route = self.route
        if route.via == POSTGRES:
            return App(*handlers, name="shop", broker=route.dsn, components=components)
        url = f"kafka://{route.address}" if route.via == KAFKA else route.address
        brokers = {"default": url, "db": route.dsn}
        return App(
            *handlers, name="shop", brokers=brokers, store="db", outbox=Outbox(relay=relay), components=components
        )


class Joined(Ours):
    """Its handler opens and commits a session of its own."""

    joins = True
