"""Files as people save them, and foreign text on a terminal."""

import asyncio
import gzip
import io
import json
import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from streamfw.cli import lines, main
from streamfw.errors import redact
from streamfw.message import Outgoing
from tests.core.kept_broker import kept, kept_url, put, runner

run = runner()
LINES = ['{"name": "Zoë \u2028 😀"}', "[1,  2]", '"x"']
RAW = re.compile("[\x1b\x7f\x9b\u202e\U000e0001]")
ODD = "a\x1b[2J\x7f\x9b\u202e\U000e0001b"


@pytest.fixture
def url(tmp_path, monkeypatch):
    with kept_url(tmp_path, monkeypatch) as url:
        monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", url)
        yield url


def bodies(url):
    return [one.body.decode() for one in kept(url, "orders")]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize(("end", "chunk"), [("\n", 1000), ("\r\n", 1), ("\r", 3), (" \n\n", 7)])
def test_one_message_for_each_line(url, monkeypatch, encoding, end, chunk):
    monkeypatch.setattr(lines, "_CHUNK_BYTES", chunk)
    Path("orders").write_bytes(end.join(LINES).encode(encoding))
    code, out, error = run("publish", "orders", "@orders", "--lines", "--key", "k")
    assert (code, error, bodies(url)) == (0, "Published: 3 messages.\n", LINES)
    assert [(one.message_id, one.key) for one in kept(url, "orders")] == [(one, "k") for one in out.split()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bad", "said"),
    [
        (b'{"a": ', "is not one JSON value"),
        (b"[", "is a part of a JSON value"),
        (b"1 2", "is not one JSON value"),
        (b'"\xe9"', "is not UTF-8"),
        (gzip.compress(b"1", mtime=0), "is not UTF-8"),
        ("1".encode("utf-16"), "is not UTF-8"),
        ("1".encode("utf-16-le"), "has NUL bytes, as UTF-16 does"),
        (b"[" * 2_000_000, "is nested too deeply"),  # the size of the stack is the limit
        (b"1" * (17 << 20), "is longer than 16,777,216 bytes"),
    ],
    ids=range(9),
)
def test_a_bad_line_is_named_and_can_be_passed(url, bad, said):
    data = b"1\r\n\r\n" + bad + b"\r\n4"
    code, _, error = run("publish", "orders", "-", "--lines", stdin=data)
    assert code == 1 and error.startswith(f"error: line 3 {said}")
    assert error.endswith("Published: 1 message; continue with --from-line 3\n")
    assert run("publish", "orders", "-", "--lines", "--from-line", "4", stdin=data)[0] == 0
    assert bodies(url) == ["1", "4"]


def test_a_refused_line_is_named(url):
    code, _, error = run("publish", "orders", "-", "--lines", stdin=f'1\n"{"x" * 1000}"\n3\n')
    assert code == 1 and "line 2 was not accepted: TooLarge" in error and "up to line 3: 1 line" in error
    assert bodies(url) == ["1", "3"]


async def test_lines_of_an_open_pipe_do_not_wait_for_more():
    reading, writing = os.pipe()
    with await asyncio.to_thread(open, reading, "rb", 0) as file:
        found = lines.json_lines(file, 1, 100, lambda size: None)
        os.write(writing, b"1\n2")
        assert await anext(found) == [(1, b"1")]
        os.close(writing)
        assert [one async for one in found] == [[(2, b"2")]]


def test_a_file_without_lines(url):
    Path("a.jsonl").write_text("1\n2\n")
    assert run("publish", "orders", "@a.jsonl")[0] == 0
    os.truncate("a.jsonl", 2 << 30)
    for file in ("@a.jsonl", "@/dev/zero"):
        code, _, error = run("publish", "orders", file)
        assert code == 1 and "more than 16,777,216 bytes" in error
    assert bodies(url) == ["1\n2\n"]


def write_app(url, source):
    name = f"input_app{url.rpartition('@')[2]}"
    Path(f"{name}.py").write_text(
        f"from streamfw import App, subscriber\n@subscriber({source!r}, group={source!r})\n"
        f"async def ship(order: int) -> None: ...\napp = App(ship, brokers={{'default': {url!r}}})"
    )
    return f"{name}:app"


@pytest.mark.slow
def test_no_command_prints_control_characters(url):
    put(url, Outgoing(name=ODD, body=ODD.encode(), message_id=ODD, key=ODD))
    for command in (
        ["check", write_app(url, ODD), "--broker", "memory://"],
        ["dlq", "purge", ODD, "--all", "--group", ODD],
        ["dlq", "list", ODD],
        ["forget", ODD],
        ["peek", ODD],
        ["status"],
        ["status", "--json"],
        ["status", ODD, url, "password=hidden"],
        ["publish", "orders", "--message-id", ODD],
    ):
        text = "".join(run(*command, stdin="n\n")[1:])
        assert "[2J" in text and not RAW.search(text), command
    text = run("peek", ODD, "--json")[1]
    assert not RAW.search(text) and json.loads(text)[0]["key"] == ODD


def test_output_that_is_not_utf8(url, monkeypatch):
    put(url, Outgoing(name="orders", body="Zoë 😀".encode(), message_id="😀"))
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    for options in ([], ["--json"]):
        monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "cp1252", write_through=True))
        with pytest.raises(SystemExit, match="0"):
            main(["peek", "orders", *options])
    assert json.loads(sys.stdout.buffer.getvalue())[0]["body"] == "Zoë 😀"


def test_a_proposed_command_reaches_the_same_broker(url, monkeypatch):
    monkeypatch.delenv("STREAMFW_BROKERS__DEFAULT__URL")
    put(url, Outgoing(name="my orders.dead", body=b"1", message_id="the-id"))
    proposal = re.search("streamfw (.*) shows them", run("dlq", "--app", write_app(url, "my orders"))[1])[1]
    assert "the-id" in run(*shlex.split(proposal))[1]
    assert f"--broker {redact(url)} shows them" in run("dlq", "--broker", url)[1]
