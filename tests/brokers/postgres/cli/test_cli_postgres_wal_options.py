"""The commands of the write-ahead log refuse options that make no sense together."""

import pytest

from tests.core.kept_broker import runner


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["wal"], "--app MODULE:APP is needed, because its subscribers say which tables"),
        (["reshard"], "--app MODULE:APP is needed, because its subscribers have the new number"),
        (["slots", "--on-primary"], "--on-primary needs --drop NAME"),
        (["slots", "--accept", "one", "--drop", "one"], "--accept and --drop are two steps"),
    ],
)
def test_they_are_refused_without_a_server(arguments, text):
    code, _, errors = runner()("postgres", *arguments, "--broker", "postgres://127.0.0.1:1/none")
    assert code == 1 and text in " ".join(errors.split())
