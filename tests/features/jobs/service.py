"""A service with jobs, for tests that kill its process, and for child processes. ``python -m .. URL`` runs it."""

import os
import signal
import sys
import time

from streamfw import App, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Finished, Jobs, Progress


@subscriber("pages", run_in="process")
def page(number: int, progress: Progress) -> int:
    progress.report({"pid": os.getpid()})
    time.sleep(600 if number < 0 else 0)
    return number * 2


@subscriber("documents", run_in="process")
def document(size: int, progress: Progress) -> str:
    Progress("an earlier job").report("late")  # as a thread that has outlived its handler: celery/celery#3067
    assert SyncApp(app).jobs.get(progress.id).state == "running"
    return SyncApp(app).jobs.publish_all("pages", range(size), then="merge", key_of=lambda n: str(n), value=size)


@subscriber("merge")
def merge(finished: Finished[int]) -> list[int]:
    return [SyncApp(app).jobs.result(one, int) for one in finished.done]


@subscriber("killers", attempts=1)
async def killer(number: int) -> None:
    if number:
        os.kill(os.getpid(), signal.SIGKILL)


app = App(page, document, merge, components=[Jobs("pages", "documents")])

if __name__ == "__main__":
    App(killer, broker=sys.argv[1], name="shop", components=[Jobs("killers")]).run()
