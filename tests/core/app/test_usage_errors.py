"""Each wrong way to start an app names the right one."""

from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack
from unittest.mock import Mock

import pytest
import uvicorn
from fastapi import FastAPI
from packaging.version import Version
from starlette.requests import Request

from streamfw import App
from streamfw.integrations.asgi import health, lifespan
from streamfw.integrations.sync import SyncApp
from streamfw.testing import SyncTestApp, TestApp


async def test_an_app_under_uvicorn():
    """From 0.59 on, uvicorn touches the app only in a request. The page on troubleshooting has that error."""
    config = uvicorn.Config(App(), log_config=None, ws="none", proxy_headers=False)
    if Version(uvicorn.__version__) < Version("0.59"):
        with pytest.raises(RuntimeError, match=r"not a web application.*`streamfw run module:app`.*lifespan\(app\)"):
            config.load()
    else:
        config.load()
        with pytest.raises(TypeError, match="'App' object is not callable"):
            await config.loaded_app({"type": "http"}, None, None)


@pytest.mark.parametrize("given", [lambda app: lifespan, lambda app: app.running, App.running])
async def test_what_is_no_lifespan(given):
    web = FastAPI(lifespan=given(App()))
    with pytest.raises(TypeError, match=r"FastAPI\(lifespan=lifespan\(app\)\)"):
        async with web.router.lifespan_context(web):
            pass


def test_health_without_the_call():
    with pytest.raises(TypeError, match=r"not Request.*health\(app\)"):
        health(Request({"type": "http"}))


async def test_the_wrong_statement():
    app = App()
    with pytest.raises(TypeError, match=r"lacks `async`.*async with app.running.*SyncApp"), app.running():
        pass
    with pytest.raises(TypeError, match="lacks `async`"):
        ExitStack().enter_context(app.running())
    with pytest.raises(TypeError, match="entered, not awaited"):
        await app.running()
    with pytest.raises(TypeError, match=r"async with TestApp.*with SyncTestApp"), TestApp(app):
        pass
    with pytest.raises(TypeError, match="async with TestApp"):
        async with SyncTestApp(app):
            pass


@pytest.mark.parametrize("wrapped", [lambda app: app, SyncApp])
async def test_an_app_is_no_context_manager(wrapped):
    given = wrapped(App())
    text = "async with app.running"
    with pytest.raises(TypeError, match=text), given:
        pass
    with pytest.raises(TypeError, match=text):
        async with given:
            pass
    assert not isinstance(given, AbstractContextManager | AbstractAsyncContextManager)
    assert not hasattr(given, "__aenter__")


async def test_the_answers_hide_nothing_and_add_nothing():
    class Service:
        def start(self):
            return "started"

        async def __aenter__(self):
            return "entered"

        async def __aexit__(self, *error): ...

        def __getattr__(self, name):
            return name

    class Shop(App, Service): ...

    class Broken(App):
        @property
        def task(self):
            return object().inner

    async with Shop() as entered, AsyncExitStack() as stack:
        assert entered == await stack.enter_async_context(Shop()) == "entered"
    assert (Shop().start(), Shop().connect) == ("started", "connect")
    with pytest.raises(AttributeError, match="'inner'"):
        _ = Broken().task
    assert not callable(App())
    assert not any(hasattr(App(), name) for name in ("__call__", "start", "other"))
    assert not hasattr(Mock(spec=App), "start")


async def test_running_decorates_a_function():
    app = App()

    @app.running()
    async def is_up():
        return app.health().ok

    assert [await is_up(), await is_up(), app.health().ok] == [True, True, False]
