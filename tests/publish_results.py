"""The result of each payload of a `publish_many`, for tests in which some are refused."""

from collections.abc import Awaitable, Sequence

from streamfw.errors import PublishError


async def results_of(publishing: Awaitable[list[str]]) -> Sequence[str | PublishError]:
    """Await a `publish_many`, and return the message id or the error of each payload."""
    try:
        return await publishing
    except PublishError as error:
        return error.results
