"""Mistakes that are easy to make with the README and the tutorial at hand. Each gets an error with a remedy."""

import time
from datetime import timedelta
from unittest.mock import Mock

import msgspec
import pytest
from fastapi import FastAPI
from pydantic import BaseModel

from streamfw import App, Message, subscriber
from streamfw.cli.app_loading import load_app
from streamfw.codec import JsonCodec, undecoded
from streamfw.errors import CommandError, NotRunning, Rejected
from streamfw.integrations.asgi import lifespan
from streamfw.integrations.sync import SyncApp
from streamfw.testing import SyncTestApp, TestApp

PUBLISH_INSTEAD = r"has no attribute '\w+': a handler of streamfw is a plain function, so publish to the queue"


def shipping():
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    return ship


@pytest.mark.parametrize("method", ["delay", "apply_async", "kiq", "defer", "send", "send_with_options"])
async def test_a_handler_started_like_a_task(method):
    ship = shipping()
    assert not hasattr(ship, method)
    for context in (App(ship, broker="memory://").running(), TestApp(App(ship))):
        with pytest.raises(AttributeError, match=PUBLISH_INSTEAD):
            async with context:
                getattr(ship, method)(1)


async def test_a_handler_started_like_a_task_by_another_handler():
    @subscriber("returns", attempts=1)
    async def replace(order: int) -> None:
        shipping().delay(order)

    async with TestApp(App(replace)) as tb:
        await tb.publish("returns", 1)
        with pytest.raises(AttributeError, match=PUBLISH_INSTEAD):
            await tb.settle()


async def test_other_missing_attributes_keep_their_text():
    for owner, name in ((shipping(), "other"), (object(), "delay"), (shipping, "send"), (shipping, "publish")):
        with pytest.raises(AttributeError, match=f"has no attribute '{name}'$"):
            async with App(broker="memory://").running():
                getattr(owner, name)


async def test_an_attribute_error_whose_name_is_no_text_passes_unchanged():
    with pytest.raises(AttributeError, match=r"^two are missing$"):
        async with App(broker="memory://").running():
            raise AttributeError("two are missing", name=["width", "height"])


def test_a_handler_started_like_a_task_on_import(tmp_path, monkeypatch):
    (tmp_path / "eager_shop.py").write_text("def ship(order): ...\nship.delay(1)\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(CommandError, match=PUBLISH_INSTEAD):
        load_app("eager_shop:app")


@pytest.mark.parametrize("taker", [TestApp, SyncTestApp, SyncApp, lifespan])
def test_something_else_in_the_place_of_the_app(taker):
    for given, kind in ((App, "the class App"), (shipping(), "function"), (FastAPI(), "FastAPI"), ("a://:pw@b", "str")):
        with pytest.raises(TypeError, match=rf"^{taker.__name__}\(\) takes the streamfw App, not {kind}: ") as caught:
            taker(given)
        assert "pw" not in str(caught.value)
    taker(Mock(spec=App))


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("send", "app.publish"),
        ("consumer", "@app.subscriber"),
        ("periodic", "@app.every"),
        ("add_middleware", "middleware="),
        ("stop", "the end of `async with"),
    ],
)
def test_a_method_that_the_app_lacks(name, remedy):
    with pytest.raises(AttributeError, match=remedy):
        getattr(App(), name)


def test_subscribe_in_the_place_of_the_decorator():
    with pytest.raises(NotRunning, match=r"@app\.subscriber"):
        App().subscribe("orders")


def test_running_without_async_with():
    sender = App().running()
    with pytest.raises(AttributeError, match="has not started it: write `async with"):
        sender.publish("orders", 1)


def test_a_handler_that_is_called():
    call = shipping()(1)
    call.close()
    with pytest.raises(ExceptionGroup, match=r"ship\(..\) is called.*write App\(ship\)"):
        App(call).build()


async def test_a_class_or_a_generator_as_the_payload():
    class Model(BaseModel): ...

    class Struct(msgspec.Struct): ...

    async with App(broker="memory://").running() as app:
        for kind in (Model, Struct, dict):
            with pytest.raises(Rejected, match="this is a class, so call it"):
                await app.publish("orders", kind)
        with pytest.raises(Rejected, match="publish_many"):
            await app.publish("orders", (number for number in [1]))


async def test_a_timedelta_to_advance():
    async with TestApp(App()) as tb:
        with pytest.raises(TypeError, match=r"advance.*total_seconds"):
            await tb.advance(timedelta(hours=1))


@pytest.mark.parametrize(
    ("arguments", "options", "remedy"),
    [
        ((), {"id": 1}, "the payload is one value"),
        ((1,), {"at": 1}, "write delay="),
        ((1,), {"delay": time.time() + 5}, "looks like a timestamp"),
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


def test_json_of_a_message():
    with pytest.raises(AttributeError, match="`body: dict` gets the value"):
        Message(name="orders", body=b"{}").json()


@pytest.mark.parametrize("base", [BaseModel, msgspec.Struct])
def test_fields_that_are_not_json(base):
    class Order(base): ...

    with pytest.raises((ValueError, msgspec.DecodeError)) as caught:
        JsonCodec().decoder(Order)(b"item=tea")
    assert 'fields are written {"name": "value"}' in str(undecoded(caught.value, b"item=tea"))
