"""Mistakes that users of FastStream, Celery and Taskiq have reported or asked about, made with streamfw.

Each case names the thread that suggested it, and the words that its answer must contain. The answer is the error that
the case raises, together with the warnings that are logged.
"""

import asyncio
import copy
import functools
import logging
import pickle
import uuid
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pytest

import streamfw
from streamfw import (
    App,
    Backoff,
    Batch,
    DeadLetter,
    Limit,
    Message,
    Publisher,
    Retry,
    Router,
    State,
    cron,
    subscriber,
)
from streamfw.jobs import Jobs
from streamfw.testing import TestApp
from tests.helpers import eventually

FASTSTREAM = "https://github.com/ag2ai/faststream/"
CELERY = "https://github.com/celery/celery/"
TASKIQ = "https://github.com/taskiq-python/taskiq/"
MINUTE = timedelta(minutes=1)
SECONDS = "write .total_seconds() after the timedelta"

Mistake = Callable[[], Awaitable[object]]
CASES: list[Any] = []


class Order(msgspec.Struct):
    id: int


def reported(thread: str, *words: str) -> Callable[[Mistake], Mistake]:
    def add(mistake: Mistake) -> Mistake:
        CASES.append(pytest.param(thread, mistake, words, id=mistake.__name__))
        return mistake

    return add


def shipping(**options: Any) -> Callable[..., Any]:
    @subscriber("orders", **options)
    async def ship(order: Order) -> int:
        return order.id

    return ship


def app_of(*handlers: Any, **options: Any) -> App:
    return App(*handlers, broker="memory://", **options)


async def start(*handlers: Any, **options: Any) -> None:
    async with app_of(*handlers, **options).running():
        pass


async def publish(name: Any = "orders", payload: object = 1, **options: Any) -> None:
    async with app_of().running() as app:
        await app.publish(name, payload, **options)


async def fail(handler: Callable[..., Any], payload: object = None) -> None:
    """Give `handler` one message, and wait until the message has become a dead letter."""
    letters: list[Message] = []

    @subscriber("orders.dead", group="archive")
    async def bury(message: Message) -> None:
        letters.append(message)

    async with app_of(handler, bury).running() as app:
        await app.publish("orders", payload or Order(1))
        await eventually(lambda: letters)


# -- A message would be acknowledged wrongly, or a handler would not run.


@reported(CELERY + "issues/2460", "Retry in line", "neither raised nor returned", "write `raise`")
async def a_retry_without_raise() -> None:
    @subscriber("orders")
    async def ship(order: Order) -> None:
        if not order.id:
            Retry(after=5)

    await start(ship)


@reported(FASTSTREAM + "pull/1357", "audit takes call_next first: swap its parameters")
async def middleware_in_the_order_of_faststream() -> None:
    async def audit(call_next, msg):
        return await call_next(msg)

    await start(shipping(), middleware=[audit])


@reported(FASTSTREAM + "issues/840", "publish_middleware", "stamp returns nothing to await: write `async def`")
async def middleware_as_a_plain_hook() -> None:
    def stamp(message, call_next):
        call_next(message)

    await start(publish_middleware=[stamp])


def cached(function):
    @functools.wraps(function)
    async def wrapper(*arguments, **options):
        return await function(*arguments, **options)

    return wrapper


prices = Router()


@cached
@prices.subscriber("prices")
async def price(order: Order) -> None: ...


@reported(FASTSTREAM + "issues/806", "price('prices')", "does not run for messages: put the decorator below")
async def a_decorator_above_the_mark() -> None:
    await start(prices)


@reported(FASTSTREAM + "issues/806", "cannot be filled", "@functools.wraps")
async def a_decorator_without_wraps() -> None:
    async def wrapper(*arguments, **options): ...

    await start(subscriber("orders")(wrapper))


@reported(FASTSTREAM + "issues/1914", "ship", "runs already, so it would never run: import its module before")
async def a_router_that_gets_its_handler_after_the_start() -> None:
    outer, inner = Router(), Router()
    outer.include(inner)
    async with app_of(outer).running():

        @inner.subscriber("orders")
        async def ship(order: Order) -> None: ...


@reported(FASTSTREAM + "issues/1660", "include takes routers, not function", "@router.subscriber")
async def a_handler_included_as_a_router() -> None:
    Router().include(shipping())


@reported(FASTSTREAM + "issues/1842", "a prefix for names, not Router", "router.include(other)")
async def a_router_as_the_argument_of_a_router() -> None:
    Router(Router())


@reported(FASTSTREAM + "issues/1901", "same queue in the same group", "give one a group= of its own")
async def two_handlers_of_one_name() -> None:
    @subscriber("orders")
    async def bill(order: Order) -> None: ...

    await start(shipping(), bill)


@reported(FASTSTREAM + "pull/2814", "put one @subscriber per queue above the function")
async def a_list_of_names() -> None:
    @subscriber(["orders", "returns"])
    async def ship(order: Order) -> None: ...

    await start(ship)


@reported(FASTSTREAM + "pull/1602", "report for ValueError is never awaited", "plain `def`")
async def an_async_error_rule() -> None:
    async def report(error): ...

    await start(shipping(on_error={ValueError: report}))


@reported(CELERY + "issues/1175", "on_error", "give each type a rule of its own")
async def a_tuple_of_errors() -> None:
    await start(shipping(on_error={(KeyError, OSError): Retry}))


# -- Habits from another framework


@reported(CELERY + "issues/2460", "bind: there is no such option", "without `self`")
async def a_bound_task() -> None:
    @subscriber("orders", bind=True)
    async def ship(self, order: Order) -> None: ...

    await start(ship)


@reported(FASTSTREAM + "issues/1308", "parameter 'logger'", "use logging.getLogger(__name__) instead")
async def a_logger_as_a_parameter() -> None:
    @subscriber("orders")
    async def ship(order: Order, logger: logging.Logger) -> None: ...

    await start(ship)


@reported(CELERY + "issues/1492", "'x' and 'y' both look like the body", "declare them in one class")
async def several_arguments() -> None:
    @subscriber("sums")
    async def add(x: int, y: int) -> None: ...

    await start(add)


@reported(FASTSTREAM + "issues/531", "parameter 'pages'", "by their types, not by keys", "yield pool, mailer")
async def a_lifespan_that_yields_a_dict() -> None:
    async def lifespan():
        yield {"pages": 3}

    @subscriber("orders")
    async def ship(order: Order, pages: Annotated[int, State]) -> None: ...

    await start(ship, lifespan=lifespan)


# -- Publishing


@reported(FASTSTREAM + "issues/1384", "In a script, write `async with app.running(subscribe=False):`")
async def a_publish_before_the_start() -> None:
    await app_of().publish("orders", 1)


@reported(FASTSTREAM + "issues/1954", "publisher of 'orders' belongs to no app: App(.., publishers=[it])")
async def a_publisher_made_after_the_start() -> None:
    async with app_of().running():
        await Publisher("orders").publish(1)


@reported(FASTSTREAM + "issues/1289", "used from a second event loop", "SyncPublisher")
async def a_publish_from_another_event_loop() -> None:
    async with App(broker="sqlite:///shop.db").running() as app:
        await asyncio.to_thread(asyncio.run, app.publish("orders", 1))


@reported(CELERY + "issues/2", "cannot publish to the handler", "mark it with @subscriber")
async def a_plain_function_in_the_place_of_a_name() -> None:
    await publish(lambda order: None)


@reported(CELERY + "issues/2361", "delay=datetime", "seconds from now")
async def a_point_in_time_as_the_delay() -> None:
    await publish(delay=datetime.now(UTC))


@reported(FASTSTREAM + "issues/2214", "header 'event_id'", "not UUID")
async def a_header_that_is_no_text() -> None:
    await publish(headers={"event_id": uuid.uuid4()})


@reported(CELERY + "issues/2692", "message_id=b'a'", "text, a whole number")
async def an_id_as_bytes() -> None:
    await publish(message_id=b"a")


@reported(TASKIQ + "issues/441", "has no encoding")
async def an_arbitrary_object() -> None:
    await publish(payload={"client": object()})


@reported(CELERY + "issues/7743", "a coroutine has no encoding")
async def a_coroutine_as_the_payload() -> None:
    loading = asyncio.sleep(0)
    loading.close()
    await publish(payload=loading)


# -- Waiting for an answer


@reported(TASKIQ + "issues/131", "'order' was not answered", "see that an app subscribes to this queue")
async def a_request_that_nobody_handles() -> None:
    async with app_of(shipping()).running() as app:
        await app.request("order", Order(1), int, timeout=0.01)


@reported(CELERY + "issues/3498", "waits for its own subscriber", "raise workers=")
async def a_handler_that_waits_for_itself() -> None:
    @subscriber("orders", attempts=1)
    async def ship(order: Order, orders: Annotated[Publisher[Order], "orders"]) -> None:
        if order.id:
            await orders.request(Order(0), None, timeout=0.01)

    await fail(ship)


@reported(TASKIQ + "issues/427", "no app with these Jobs runs", "components=[jobs]")
async def a_result_without_its_component() -> None:
    async with app_of(shipping()).running() as app:
        await Jobs("orders").result(await app.publish("orders", Order(1)), int)


@reported(CELERY + "issues/4648", "it is waiting", "see that an app with these Jobs handles 'orders'")
async def a_result_without_a_worker() -> None:
    jobs = Jobs("orders")
    async with app_of(components=[jobs]).running() as app:
        await jobs.result(await app.publish("orders", Order(1)), int, timeout=0)


@reported(TASKIQ + "issues/587", "goes to orders.dead", "the result of a job is stored as JSON")
async def a_result_that_cannot_be_encoded() -> None:
    @subscriber("orders")
    async def ship(order: Order):
        return object()

    jobs = Jobs("orders")
    async with app_of(ship, components=[jobs]).running() as app:
        await jobs.result(await app.publish("orders", Order(1)), int)


@reported(CELERY + "issues/8020", "a UUID, or None")
async def bytes_as_the_id_to_cancel() -> None:
    async with app_of(shipping()).running() as app:
        identity = await app.publish("orders", Order(1), delay=600)
        assert await app.cancel("orders", message_id=identity.encode())


# -- Schedules


@reported(CELERY + "issues/2185", "is due in every minute of its hours: write 0 for the minute")
async def a_cron_hour_without_a_minute() -> None:
    @cron("* */2 * * *")
    async def clean() -> None: ...

    await start(clean)


@reported(CELERY + "issues/2220", "is not due every 120 minutes", "@every(minutes=120)")
async def a_cron_step_beyond_its_field() -> None:
    @cron("*/120 * * * *")
    async def clean() -> None: ...

    await start(clean)


@reported(CELERY + "issues/904", "only the time of its firing, not int", "annotate the parameter as datetime")
async def periodic_work_with_an_argument() -> None:
    @cron("0 3 * * *")
    async def clean(days: int) -> None: ...

    await start(clean)


@pytest.mark.parametrize(("thread", "mistake", "words"), CASES)
async def test_the_answer(
    thread: str,
    mistake: Mistake,
    words: tuple[str, ...],
    caplog: pytest.LogCaptureFixture,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    raised = ""
    try:
        await mistake()
    except AssertionError:
        raise
    except Exception as error:
        raised = "\n".join(map(str, getattr(error, "exceptions", [error])))
    answer = "\n".join([raised, *(record.getMessage() for record in caplog.records)])
    assert [word for word in words if word not in answer] == [], f"{thread}: {answer}"


async def test_a_timedelta_in_the_place_of_seconds() -> None:
    """See https://github.com/celery/celery/pull/10377."""
    for make in (lambda span: Backoff(max=span), lambda span: Batch(9, wait=span)):
        with pytest.raises(TypeError, match=SECONDS.replace("()", r"\(\)")):
            make(MINUTE)
    with pytest.raises(ValueError, match=r"Limit\(10, per=60\)"):
        Limit(10, per=MINUTE)
    with pytest.raises(ExceptionGroup) as mistakes:
        app_of(shipping(timeout=MINUTE, max_age=MINUTE), drain_timeout=MINUTE, stall_timeout=MINUTE).build()
    assert str(mistakes.value).count(SECONDS) == 4
    jobs = Jobs("orders")
    async with app_of(components=[jobs]).running() as app:
        for call in (
            app.request("orders", 1, int, timeout=MINUTE),
            jobs.result("a", int, timeout=MINUTE),
        ):
            with pytest.raises((TypeError, ValueError)) as refused:
                await call
            assert SECONDS in str(refused.value)


def test_a_wrong_handler_that_a_router_gets_after_the_build() -> None:
    router = Router()
    app = app_of(router)
    app.build()
    assert pickle.loads(pickle.dumps(router)).declarations() == copy.deepcopy(router).declarations() == []

    @router.subscriber("orders", workers=0)
    async def ship(order: Order) -> None: ...

    with pytest.raises(ExceptionGroup, match="workers"):
        app.build()


def test_a_mark_above_classmethod() -> None:
    class Shop:
        @subscriber("orders")
        @classmethod
        async def ship(cls, order: Order) -> None: ...

    with pytest.raises(ExceptionGroup, match="must stand below @classmethod"):
        app_of(Shop.ship).build()


class Skip(streamfw.Drop):
    @classmethod
    def count(cls) -> None: ...


async def test_correct_code_that_looks_alike_gets_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    async def timed(message, call_next):
        await call_next(message)

    def passing(message, call_next):
        return call_next(message) if message else None

    @subscriber("orders", middleware=[timed, passing], on_error={OSError: lambda error: Retry(after=1)})
    @cached
    async def ship(order: Order) -> int:
        later = Retry(after=5)
        if order.id == 1:
            raise later
        if order.id == 2:
            raise DeadLetter(str(Retry))
        return order.id

    async def in_another_order(call_next, message):
        return await call_next(message)

    @functools.wraps(in_another_order)
    async def adapted(message, call_next):
        return await in_another_order(call_next, message)

    async def raising(message, call_next):
        if isinstance(result := await call_next(message), Exception):
            raise result

    @subscriber("returns", middleware=[adapted, raising])
    async def refund(order: Order):
        Skip.count()
        return DeadLetter("too late")

    @cron("0-59 */2 * * *")
    @cron("*/60 3 * * *", name="nightly")
    async def clean(at: datetime) -> None: ...

    async with TestApp(App(ship, refund, clean)):
        assert not hasattr(App(), "start")
    assert caplog.records == []
