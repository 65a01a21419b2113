"""Each release stores data on the real servers, and today's code opens it."""

import json
from uuid import uuid4

import pytest

from .conftest import HERE

pytestmark = pytest.mark.timeout(300)
OPTIONS = {"database": ["AUTO_MIGRATE"], "kafka": ["CREATE_TOPICS"], "rabbit": []}


def stored_and_opened(release, program, *arguments):
    release.then(HERE / "storing.py", program, "store", *arguments)
    return json.loads(release.now(HERE / "storing.py", program, "open", *arguments))


@pytest.mark.parametrize("server", OPTIONS)
def test_positions_messages_and_dead_letters(release, server, request, monkeypatch):
    url = request.getfixturevalue(server).dsn if server == "database" else request.getfixturevalue(server).url
    for option in OPTIONS[server]:
        monkeypatch.setenv(f"STREAMFW_BROKERS__DEFAULT__{option}", "true")
    got = stored_and_opened(release, "queues", url, f"released-{uuid4().hex[:8]}")
    assert got == [[number, f"m{number}", "ключ", "ä"] for number in (2, 3, 4)]


@pytest.mark.parametrize("release", ["495befe"], indirect=True)
def test_the_tables_of_features_and_a_slot(release, database):
    got = stored_and_opened(release, "features", f"{database.dsn}&auto_migrate=true", database.dsn)
    assert set(got) == {"new", "tracked", "unique", "fair", "outbox", "row 2"}
