"""The handler, providers and middleware of a program. They use only the public API, and record what they see."""

import inspect
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from typing import Annotated

from dishka import Provider, Scope, make_async_container
from fast_depends import Depends
from sqlalchemy import String
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from streamfw import (
    Ack,
    App,
    Backoff,
    Batch,
    Header,
    Message,
    MessageBatch,
    Next,
    Publisher,
    Router,
    SharedCommit,
    Switch,
    SyncPublisher,
    UnitConnection,
)
from streamfw.inbox import Inbox
from streamfw.integrations.dishka import FromDishka, setup_dishka
from streamfw.jobs import Jobs
from streamfw.outbox import Tracked
from streamfw.unit_of_work import after_commit

from .model import Delivery
from .programs import Program, act_of, is_filtered
from .spellings import on_error, perform

Given = Message | MessageBatch


class Base(DeclarativeBase): ...


class Sale(Base):
    __tablename__ = "sale"
    token: Mapped[str] = mapped_column(String(20), primary_key=True)


class Basket(list):
    """Stands for the session of a provider."""


class Service:
    def __init__(self, program: Program, name: str, components: list, **brokers: object) -> None:
        self.program = program
        self.name = name
        self.orders = {order.number: order for order in program.orders}
        self.deliveries = []
        self.effects = []
        self.coroutines = []
        self.calls = Counter()
        self.failed_afterwards = set()

        self.jobs = Jobs(name)
        self.tracked = Tracked(names=[name], again=3600)
        self.inbox = Inbox(mode=program.inbox_mode)
        layers = [getattr(self, layer) for layer in program.layers]
        watcher = [self.watches] if program.is_watched else []
        self.app = App(
            self.router(layers[program.app_layers :]),
            name=name,
            middleware=watcher + layers[: program.app_layers],
            publish_middleware=[self.tracked] if "tracked" in program.layers else [],
            components=[*components, self.jobs] if program.jobs else components,
            watchdog=None,
            **brokers,
        )
        if program.provider == "dishka":
            provider = Provider(scope=Scope.REQUEST)
            provider.provide(self.dishka, provides=Basket)  # dishka 1.7 misreads the annotation
            setup_dishka(make_async_container(provider), self.app)

    def router(self, middleware: list) -> Router:
        program = self.program
        router = Router(
            batch=Batch(program.batch, wait=0.005) if program.batch else None,
            ordered_by="key" if program.ordered else None,
            attempts=program.attempts,
            backoff=Backoff(first=0.001, max=0.001),
            dead_letter=f"{self.name}.dead" if program.dead_letters else None,
            on_error=on_error(program),
            workers=program.workers,
            transactional=bool(program.transaction),
            commit=SharedCommit(3, within=1) if program.shared_commit else None,
            publishes=f"{self.name}-out" if program.publishes else None,
            middleware=middleware,
        )
        if not program.switch:
            router.subscriber(self.name)(self.handler())
            return router
        by = Header("type") if program.switch == "header" else lambda message: message.headers["type"]
        switch = Switch(self.name, by=by, otherwise=self.handler("otherwise"), name="sell")
        for case in ("placed", "paid"):
            switch.case(case)(self.handler(case))
        router.include(switch)
        return router

    def record(self, messages: list[Message]) -> Delivery:
        delivery = Delivery({number_of(message): message.attempt for message in messages})
        for message in messages:
            order = self.orders[number_of(message)]
            delivery.is_original &= content_of(message) == (self.program.body(order), order.key, "original")
        self.deliveries.append(delivery)
        return delivery

    # The handler

    def handler(self, case: str | None = None) -> Callable:
        def blocking(**arguments):
            try:
                self.handle(case, **arguments).send(None)
            except StopIteration as end:
                return end.value
            raise AssertionError("a `def` handler has awaited something")

        async def awaiting(**arguments):
            return await self.handle(case, **arguments)

        handler = blocking if self.program.blocking else awaiting
        handler.__name__ = handler.__qualname__ = "sell"
        handler.__annotations__ = self.parameters()
        handler.__signature__ = inspect.Signature(
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation)
            for name, annotation in handler.__annotations__.items()
        )
        return handler

    def parameters(self) -> dict[str, object]:
        program = self.program
        if program.batch:
            parameters = {"body": list[int], "given": list[Message]}
        else:
            parameters = {"body": int, "given": Message, "tenant": Annotated[str, Header("tenant")]}
        parameters["out"] = Annotated[SyncPublisher[str] if program.blocking else Publisher[str], f"{self.name}-out"]
        if program.transaction == "sql":
            parameters["db"] = Annotated[object, UnitConnection()]
        if program.transaction == "sqlalchemy":
            parameters["db"] = Session if program.blocking else AsyncSession
        if program.provider == "depends":
            parameters["basket"] = Annotated[Basket, Depends(self.depends)]
        if program.provider == "dishka":
            parameters["basket"] = FromDishka[Basket]
        return parameters

    async def handle(self, case, body, given, out, tenant=None, db=None, basket=None) -> object:
        numbers = [value - 1000 for value in (body if self.program.batch else [body])]
        if case not in (None, self.orders[numbers[0]].type):
            self.effects.append(("wrong case", case))
        if not self.program.is_watched:
            self.record(given if self.program.batch else [given])
        delivery = next(delivery for delivery in reversed(self.deliveries) if numbers[0] in delivery.attempts)
        delivery.calls.append(numbers)

        tokens = [f"{number}.{self.calls[number]}" for number in numbers]
        acts = [act_of(self.orders[number], self.calls[number]) for number in numbers]
        self.calls.update(numbers)
        if basket is not None:
            basket += [("provided", token) for token in tokens]
        await self.write(tokens, db, out)
        if self.program.savepoint:
            await self.write_and_undo([f"undone {tokens[0]}"], db, out)
        result = await perform(acts)
        if inspect.iscoroutine(result):
            self.coroutines.append(result)
        return result

    async def write(self, tokens: list[str], db, out) -> None:
        if self.program.transaction == "sql":
            await _execute(db, "insert into sale values " + ", ".join(f"('{token}')" for token in tokens))
        if self.program.transaction == "sqlalchemy":
            db.add_all(Sale(token=token) for token in tokens)
        await done(out.publish(" ".join(tokens)))
        if not self.program.blocking:
            await after_commit(lambda: self.effects.append(("step", " ".join(tokens))))

    async def write_and_undo(self, tokens: list[str], db, out) -> None:
        if self.program.transaction == "sql":
            await _execute(db, "savepoint mine")
            await self.write(tokens, db, out)
            await _execute(db, "rollback to savepoint mine")
        else:
            savepoint = await done(db.begin_nested())
            await self.write(tokens, db, out)
            await done(savepoint.rollback())

    # The providers

    def depends(self) -> Iterator[Basket]:
        basket = Basket()
        yield basket
        self.effects.extend(basket)

    def dishka(self) -> Generator[Basket, BaseException | None]:
        basket = Basket()
        error = yield basket
        if error is None:
            self.effects.extend(basket)

    # The middleware

    async def watches(self, given: Given, call_next: Next) -> object:
        delivery = self.record(_messages(given))
        if self.program.shared_commit:
            await after_commit(lambda: setattr(delivery, "committed", True))
        return await call_next(given)

    async def passes(self, given: Given, call_next: Next) -> object:
        return await call_next(given)

    async def fails(self, given: Given, call_next: Next) -> object:
        result = await call_next(given)
        numbers = [number_of(message) for message in _messages(given)]
        if numbers[0] not in self.failed_afterwards:
            self.failed_afterwards.update(numbers)
            raise ValueError("the middleware's own commit has failed")
        return result

    async def repeats(self, given: Given, call_next: Next) -> object:
        try:
            return await call_next(given)
        except Exception:
            return await call_next(given)

    async def swallows(self, given: Given, call_next: Next) -> object:
        try:
            return await call_next(given)
        except Exception:
            return None

    async def forgets(self, given: Given, call_next: Next) -> None:
        await call_next(given)

    async def acknowledges(self, given: Given, call_next: Next) -> object:
        try:
            return await call_next(given)
        except Exception:
            return Ack()

    async def filters(self, given: Given, call_next: Next) -> object:
        messages = _messages(given)
        unwanted = [index for index, message in enumerate(messages) if is_filtered(number_of(message))]
        if len(unwanted) == len(messages):
            return None
        return await call_next(given.without(unwanted) if self.program.batch else given)

    async def unpacks(self, given: Given, call_next: Next) -> object:
        for message in _messages(given):
            message.body = message.body[1:]
            with suppress(AttributeError):  # the key of a Kafka record is read-only
                message.key = f"replaced {number_of(message)}"
        return await call_next(given)


def number_of(message: Message) -> int:
    return int(message.headers["number"])


def content_of(message: Message) -> tuple:
    return bytes(message.body), message.key, message.headers["state"]


async def done(result: object) -> object:
    """Return the result of a method that is async in one class and blocks in another."""
    return await result if inspect.isawaitable(result) else result


def _messages(given: Given) -> list[Message]:
    return given.messages if isinstance(given, MessageBatch) else [given]


async def _execute(db, statement: str) -> None:
    executor = db if hasattr(db, "execute") else db.cursor()
    await executor.execute(statement)
