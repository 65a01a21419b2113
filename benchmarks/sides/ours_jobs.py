"""streamfw with a record of each job."""

from streamfw.jobs import Jobs

from . import ours
from .work import Work


async def fill(work: Work) -> None:
    await ours.fill(work, lambda: [Jobs(work.plan.name)])


def consume(work: Work) -> None:
    ours.run(work.plan, ours.subscribed(work), Jobs(work.plan.name))
