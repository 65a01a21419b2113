"""A wrong way to start an app fails loudly."""

import pytest
import uvicorn
from fastapi import FastAPI
from starlette.requests import Request

from streamfw import App
from streamfw.integrations.asgi import health, lifespan


async def test_an_app_under_uvicorn():
    """uvicorn touches the app only in a request. The page on troubleshooting has that error."""
    config = uvicorn.Config(App(), log_config=None, ws="none", proxy_headers=False)
    config.load()
    with pytest.raises(TypeError, match="'App' object is not callable"):
        await config.loaded_app({"type": "http"}, None, None)


@pytest.mark.parametrize(
    ("given", "text"),
    [
        (lambda app: lifespan, r"FastAPI\(lifespan=lifespan\(app\)\)"),
        (lambda app: app.running, "takes 1 positional argument"),
        (App.running, "context manager protocol"),
    ],
)
async def test_what_is_no_lifespan(given, text):
    web = FastAPI(lifespan=given(App()))
    with pytest.raises(TypeError, match=text):
        async with web.router.lifespan_context(web):
            pass


def test_health_without_the_call():
    with pytest.raises(TypeError, match=r"not Request.*health\(app\)"):
        health(Request({"type": "http"}))


async def test_running_decorates_a_function():
    app = App()

    @app.running()
    async def is_up():
        return app.health().ok

    assert [await is_up(), await is_up(), app.health().ok] == [True, True, False]
