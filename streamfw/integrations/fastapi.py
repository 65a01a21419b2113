"""The app as a dependency of FastAPI's endpoints.

    web = FastAPI(lifespan=lifespan(stream))

    @web.post("/orders", status_code=202)
    async def order(order: Order, stream: Stream) -> dict[str, str]:
        return {"id": await stream.publish("orders", order)}

This is the app that the web application's lifespan runs, so endpoints need not import it. In a test, it is the app of
the `TestApp`, even without a lifespan.
"""

# FastAPI reads these annotations, so they must not be strings.
from typing import Annotated

try:
    from fastapi import Depends
    from starlette.requests import HTTPConnection
except ImportError as error:
    raise ImportError("streamfw.integrations.fastapi needs FastAPI: pip install fastapi") from error

from streamfw.app import App
from streamfw.errors import NotRunning

from .asgi import STATE, TESTED, require_loop_of

__all__ = ["Stream", "current_app"]


async def current_app(connection: HTTPConnection) -> App:
    """Return the app that this web application's lifespan runs, or else the only app that a `TestApp` runs.

    Raises `NotRunning` if there is none.
    """
    app = connection.scope.get("state", {}).get(STATE)
    if app is None and len(TESTED) == 1:
        (app,) = TESTED
        require_loop_of(app)
    if not isinstance(app, App):
        raise NotRunning(
            "no streamfw app runs in this web application: FastAPI(lifespan=streamfw.integrations.asgi.lifespan(app))"
        )
    return app


Stream = Annotated[App, Depends(current_app)]
"""The type of an endpoint's parameter for the app."""
