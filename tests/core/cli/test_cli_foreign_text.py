"""In no command can the text of a user begin a line, and so pass for a field, an attempt or a result."""

import asyncio
import json

import pytest

from streamfw import App, Backoff, Retry, subscriber
from streamfw.jobs import Progress
from tests.core.kept_broker import runner
from tests.core.util.test_json_text import DEEP
from tests.features.jobs.kit import Detailed, reaches

BREAKS = ["\n", "\n ", "\r", "\r\n", "\v", "\f", "\x1c", "\x85", "\u2028", "\u2029", "\x1bE"]
TEXT = "a" + "".join(f"{one}forged" for one in BREAKS)
BODIES = {"text": TEXT.encode(), "json": json.dumps(TEXT, ensure_ascii=False).encode(), "line": b"forged"}
LARGE = {"deep": DEEP, "long": b"a\nforged" * 100_000}


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    @subscriber("q", attempts=2, backoff=Backoff(first=0.01))
    async def work(body: bytes, progress: Progress) -> object:
        progress.report(TEXT)
        if progress.id == "retrying":
            raise Retry(after=3600) from ValueError(TEXT)
        if progress.id.startswith("done"):
            return body
        raise ValueError(TEXT)

    async def fill():
        jobs = Detailed("q", "idle")
        async with App(work, name="default", broker=made, components=[jobs]).running() as app:
            ends = {f"done {kind}": body for kind, body in (BODIES | LARGE).items()}
            for id, body in (ends | {"dead": DEEP, TEXT: BODIES["text"], "retrying": BODIES["text"]}).items():
                await app.publish("q", body, message_id=id, key=id + TEXT, headers={"note": TEXT})
                await reaches(jobs, id, "dead" if id == TEXT else id.split()[0])
            await app.publish("idle", BODIES["text"], message_id=f"{TEXT}.", key=TEXT)

    made = f"sqlite:///{tmp_path_factory.mktemp('foreign')}/q.db"
    asyncio.run(fill())
    return made


COMMANDS = [
    *(["jobs", "show", id] for id in (TEXT, "retrying", *(f"done {kind}" for kind in BODIES | LARGE))),
    ["jobs", "list"],
    ["jobs", "cancel", TEXT],
    ["dlq"],
    ["dlq", "list", "q.dead"],
    ["dlq", "errors", "q.dead"],
    ["dlq", "show", "q.dead", "--limit", "9"],
    ["peek", "q"],
    ["peek", "idle"],
    ["status"],
]
WITHOUT_JSON = [
    ["dlq", "requeue", "q.dead", "--id", f"no {TEXT}"],
    ["dlq", "purge", "q.dead", "--id", f"no {TEXT}"],
    ["discard", "q", f"no {TEXT}", "--yes"],
]


@pytest.mark.slow
def test_no_text_of_a_user_begins_a_line(url, monkeypatch):
    monkeypatch.setenv("COLUMNS", "2000")
    for command in (*COMMANDS, *([*one, "--json"] for one in COMMANDS), *WITHOUT_JSON):
        code, out, error = runner()(*command, "--broker", url)
        assert code in (0, 1) and (out or error), (command, error)
        assert all(line.isprintable() and not line.lstrip().startswith("forged") for line in out.split("\n")), command
        assert all(line.isprintable() and not line.startswith("forged") for line in error.split("\n")), command
        assert len(out) < 3_000_000, command  # indented, the nested body has 32 MB


@pytest.mark.slow
def test_a_long_input_is_shortened_and_whole_in_json(url):
    assert "These are the first 100,000 bytes" in runner()("jobs", "show", "done long", "--broker", url)[1]
    assert json.loads(runner()("jobs", "show", "dead", "--broker", url, "--json")[1])["input"] == json.loads(DEEP)
