"""The other sides of a benchmark do not pay for streamfw's hooks in SQLAlchemy."""

import cProfile

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from benchmarks.common.clients import without_our_hooks
from streamfw import App


def our_calls():
    engine = create_engine("sqlite://")
    with cProfile.Profile() as profile, Session(engine) as session, session.begin():
        session.execute(text("select 1"))
    engine.dispose()
    entries = [entry for entry in profile.getstats() if not isinstance(entry.code, str)]
    ours = [entry for entry in entries if entry.code.co_filename.endswith(("escapes.py", "uncommitted.py"))]
    return sum(entry.callcount for entry in ours)


def test_the_hooks_are_taken_off_and_restored():
    App(broker="memory://").build()
    with without_our_hooks():
        assert our_calls() == 0
        assert not create_engine("sqlite://")._has_events
    assert our_calls() > 0
