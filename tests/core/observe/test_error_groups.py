"""Which dead letters have the same cause."""

import pytest

from streamfw import App, subscriber
from streamfw.administration.error_groups import group_by_error
from tests.features.dashboard.kit import fail, letters_of


class ApiError(Exception):
    pass


async def sizes_of_groups(text, error=RuntimeError):
    @subscriber("orders", attempts=1)
    async def charge(text: str) -> None:
        raise error(text)

    async with App(charge, broker="memory://").running() as app:
        await fail(app, *(text.format(status, order) for status, order in ((503, 404), (503, 500), (422, 404))))
        return [len(group.letters) for group in group_by_error(await letters_of(app))]


@pytest.mark.parametrize(
    "text",
    [
        "HTTP {0} for order {1}",
        "order {1}: HTTP/1.1 {0}",
        "HTTP Error {0}: no",
        "Server error '{0} No' for url 'https://pay.example/{1}'",
        "{0} Client Error: for url: https://pay.example/{1}",
        "{0}, message='no', url='https://pay.example/{1}'",
        "order {1}: status_code={0}",
        "the gateway answered {0}.",
        "order {1} responded with {0}",
    ],
)
async def test_each_http_status_is_a_cause(text):
    assert await sizes_of_groups(text) == [2, 1]


async def test_the_type_of_an_error_can_say_that_a_number_is_a_status():
    assert await sizes_of_groups("{0}: order {1}", ApiError) == [2, 1]


@pytest.mark.parametrize("text", ["order {0} has no stock", "{0}", "code {0}17", "returned {0}.50 euros"])
async def test_other_numbers_are_no_causes(text):
    assert await sizes_of_groups(text) == [3]
