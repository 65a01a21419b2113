"""procrastinate with its default, which keeps the row and the events of each job."""

from .with_procrastinate import run
from .work import AT_ONCE, Work


async def consume(work: Work) -> None:
    await run(work, work.handle, AT_ONCE, delete_jobs="never")
