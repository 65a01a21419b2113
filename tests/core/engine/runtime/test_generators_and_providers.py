"""The providers of a handler roll back if it returns a generator that nothing can start."""

from typing import Annotated

import pytest
from fast_depends import Depends

from streamfw import App, subscriber
from tests.helpers import eventually


async def iterate(message, call_next):
    list(await call_next(message))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("middleware", "expected"), [([], "rollback"), ([iterate], "commit")])
async def test_the_session_ends_as_the_message_does(is_async, middleware, expected):
    ends = []

    def session():
        try:
            yield
        except TypeError:
            ends.append("rollback")
            raise
        ends.append("commit")

    def blocking(count: int, _: Annotated[None, Depends(session)]):
        return (number for number in range(count))

    async def awaiting(count: int, _: Annotated[None, Depends(session)]):
        return blocking(count, None)

    handler = subscriber("q", attempts=1, middleware=middleware)(awaiting if is_async else blocking)
    async with App(handler, broker="memory://").running() as app:
        await app.publish("q", 1)
        await eventually(lambda: ends)
    assert ends == [expected]
