"""Mistakes that are easy to make with the README and the tutorial at hand. Each gets an error with a remedy."""

import time
from datetime import timedelta
from unittest.mock import Mock

import msgspec
import pytest
from fastapi import FastAPI
from pydantic import BaseModel

from streamfw import App, subscriber
from streamfw.errors import NotRunning, Rejected
from streamfw.integrations.asgi import lifespan
from streamfw.integrations.sync import SyncApp
from streamfw.testing import SyncTestApp, TestApp


def shipping():
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    return ship


@pytest.mark.parametrize("taker", [TestApp, SyncTestApp, SyncApp, lifespan])
def test_something_else_in_the_place_of_the_app(taker):
    for given, kind in ((App, "the class App"), (shipping(), "function"), (FastAPI(), "FastAPI"), ("a://:pw@b", "str")):
        with pytest.raises(TypeError, match=rf"^{taker.__name__}\(\) takes the streamfw App, not {kind}: ") as caught:
            taker(given)
        assert "pw" not in str(caught.value)
    taker(Mock(spec=App))


def test_subscribe_in_the_place_of_the_decorator():
    with pytest.raises(NotRunning, match=r"@app\.subscriber"):
        App().subscribe("orders")


def test_a_handler_that_is_called():
    call = shipping()(1)
    call.close()
    with pytest.raises(ExceptionGroup, match="are handlers and routers, not coroutine"):
        App(call).build()


async def test_a_class_or_a_generator_as_the_payload():
    class Model(BaseModel): ...

    class Struct(msgspec.Struct): ...

    async with App(broker="memory://").running() as app:
        for kind in (Model, Struct, dict):
            with pytest.raises(Rejected, match="has no encoding"):
                await app.publish("orders", kind)
        with pytest.raises(Rejected, match="a generator has no encoding"):
            await app.publish("orders", (number for number in [1]))


async def test_a_timedelta_to_advance():
    async with TestApp(App()) as tb:
        with pytest.raises(TypeError, match=r"advance.*total_seconds"):
            await tb.advance(timedelta(hours=1))


@pytest.mark.parametrize(
    ("arguments", "options", "remedy"),
    [
        ((), {"id": 1}, "needs a payload"),
        ((1,), {"at": 1}, "has no option 'at'"),
        ((1,), {"delay": time.time() + 5}, "seconds from now"),
    ],
)
async def test_wrong_keywords_of_a_publish(arguments, options, remedy):
    with pytest.raises((TypeError, ValueError), match=remedy):
        async with App(broker="memory://").running() as app:
            await app.publish("orders", *arguments, **options)


def test_a_class_as_the_handler():
    with pytest.raises(TypeError, match=r"mark a method.*App\(Shop\(\).handle\)"):
        subscriber("orders")(type("Shop", (), {}))


def test_the_app_as_a_parameter():
    async def with_body(order: int, stream: App) -> None: ...

    def alone(stream: App) -> None: ...

    for handler, kind in ((with_body, "Publisher"), (alone, "SyncPublisher")):
        with pytest.raises(ExceptionGroup, match=rf"nothing fills an App: to publish, take Annotated\[{kind}"):
            App(subscriber("orders")(handler)).build()
