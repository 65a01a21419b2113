"""A plugin that lets one worker collect the tests before the other workers do.

That worker rewrites the assertions of changed files, and scans the source for Hypothesis. Both results are cached on
disk. In a new checkout they are half of the work of collecting, which every worker would do at the same time.
"""

import fcntl

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session):
    config = session.config
    if not hasattr(config, "workerinput") or not hasattr(config, "cache"):
        return (yield)
    run = config.workerinput["testrunuid"]
    with (config.cache.mkdir("collection") / "last-run").open("a+") as last_run:
        fcntl.flock(last_run, fcntl.LOCK_EX)
        last_run.seek(0)
        if last_run.read() == run:
            fcntl.flock(last_run, fcntl.LOCK_UN)
        else:
            last_run.truncate(0)
            last_run.write(run)
        return (yield)
