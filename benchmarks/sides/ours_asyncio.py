"""streamfw without uvloop."""

from msgspec.structs import replace

from . import ours
from .work import Work


def consume(work: Work) -> None:
    ours.run(replace(work.plan, loop="asyncio"), ours.subscribed(work))
