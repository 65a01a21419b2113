"""streamfw with its default of one worker."""

from . import ours
from .work import Work


def consume(work: Work) -> None:
    ours.run(work.plan, ours.subscribed(work, at_once=1))
