"""A released migration is never edited, or two databases of one version would differ."""

import json

import pytest

from .conftest import since
from .history import HERE

pytestmark = pytest.mark.slow


@since("2c68d70f")
def test_released_migrations_of_postgres_keep_their_text(release):
    released = json.loads(release.then(HERE / "migrations.py"))
    today = json.loads(release.now(HERE / "migrations.py"))
    assert {"queues 9", "unique 6", "table_wakes 2", "stream_offset 1"} <= released.keys()
    assert {"pauses 1", "jobs_tasks 1"} <= today.keys()
    assert {name: today[name] for name in released} == released
