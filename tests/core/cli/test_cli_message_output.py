"""``streamfw publish`` and ``streamfw dlq``, on a broker whose messages outlive a command."""

import asyncio
import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from streamfw.errors import redact
from streamfw.message import ERROR, ERROR_PLACE, ORIGIN, ORIGIN_ATTEMPT, ORIGIN_GROUP, TRACEBACK, Headers, Outgoing
from tests.core.kept_broker import KeptBroker, Run, kept, kept_url, put, runner

_numbers = itertools.count()


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with kept_url(tmp_path, monkeypatch) as url:
        yield url


@pytest.fixture
def run() -> Run:
    return runner()


# -- publish


def test_publish_prints_the_id(run: Run, url: str) -> None:
    code, out, error = run("publish", "orders", '{"id": 1}', "--broker", url)
    assert (code, error) == (0, "")
    assert UUID(out.strip()).version == 7
    (message,) = kept(url, "orders")
    assert (message.message_id, message.body) == (out.strip(), b'{"id": 1}')
    assert (message.key, message.headers.pairs) == (None, ())


def test_publish_with_everything(run: Run, url: str) -> None:
    options = ["--key", "k", "--header", "tenant=a=b", "--header", "empty=", "--message-id", "7", "--delay", "0.001"]
    assert run("publish", "orders", "x", "--broker", url, *options) == (0, "7\n", "")
    (message,) = kept(url, "orders")
    assert (message.message_id, message.key) == ("7", "k")
    *given, (added, _) = message.headers.pairs
    assert (given, added) == ([("tenant", b"a=b"), ("empty", b"")], "streamfw-due")


def test_the_body_from_stdin_a_file_or_nowhere(run: Run, url: str, tmp_path: Path) -> None:
    (tmp_path / "body").write_bytes(b"\x00\xff")
    assert run("publish", "orders", "-", "--broker", url, stdin=b"\xfe\n")[0] == 0
    assert run("publish", "orders", f"@{tmp_path / 'body'}", "--broker", url)[0] == 0
    assert run("publish", "orders", "--broker", url)[0] == 0
    assert [message.body for message in kept(url, "orders")] == [b"\xfe\n", b"\x00\xff", b""]


def test_count_publishes_in_order(run: Run, url: str) -> None:
    code, out, _ = run("publish", "orders", "x", "--broker", url, "--count", "2500")
    assert code == 0
    ids = out.split()
    assert len(set(ids)) == 2500

    async def look() -> list[str]:
        async with KeptBroker(url).connect() as connection:
            return [m.message_id for m in await (await connection.dead_letters("orders")).list(3000)]

    assert asyncio.run(look()) == ids


def test_the_configured_broker(run: Run, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "streamfw.toml").write_text(f'[brokers.default]\nurl = "{url}"\nmax_body = 3\n')
    assert run("publish", "orders", "abc")[0] == 0
    assert run("publish", "orders", "abcd")[0] == 1
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", f"{url}-other")
    assert run("publish", "orders", "abc")[0] == 0
    assert len(kept(url, "orders")) == len(kept(f"{url}-other", "orders")) == 1


def test_the_broker_of_an_app(run: Run, url: str, tmp_path: Path) -> None:
    name = f"publishing{next(_numbers)}"
    (tmp_path / f"{name}.py").write_text(f"from streamfw import App\napp = App(brokers={{'default': '{url}'}})")
    assert run("publish", "orders", "abc", "--app", f"{name}:app")[0] == 0
    assert len(kept(url, "orders")) == 1


def test_a_refusal_is_told(run: Run, url: str) -> None:
    code, out, error = run("publish", "orders", "x" * 1001, "--broker", url, "--message-id", "7")
    assert (code, out) == (1, "")
    assert error.startswith("error: not published: TooLarge: the body is too large")
    assert "1001 bytes" in error
    assert "(message 7 to 'orders')" in error


def test_many_refusals_are_counted(run: Run, url: str) -> None:
    code, out, error = run("publish", "orders", "x" * 1001, "--broker", url, "--count", "30")
    assert (code, out) == (1, "")
    assert error.startswith("error: 30 of 30 messages were not accepted, the first 10 are:\n  1. the body")
    assert "\n  10. " in error
    assert "\n  11. " not in error


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["", "x"], "NAME is empty"),
        (["orders", "x", "--header", "tenant"], "--header 'tenant': name=value is needed"),
        (["orders", "x", "--header", "=a"], "--header '=a': name=value is needed"),
        (["orders", "x", "--count", "2", "--message-id", "7"], "--message-id names one message"),
        (["orders", "@nothing-here"], "'nothing-here' cannot be read: No such file or directory"),
    ],
)
def test_what_cannot_be_published(run: Run, url: str, arguments: list[str], said: str) -> None:
    code, out, error = run("publish", *arguments, "--broker", url)
    assert (code, out) == (1, "")
    assert said in error
    assert not kept(url, "orders")


def test_a_wrong_number_is_a_wrong_command_line(run: Run, url: str) -> None:
    assert run("publish", "orders", "x", "--broker", url, "--delay", "-1")[0] == 2
    assert run("publish", "orders", "x", "--broker", url, "--delay", "nan")[0] == 2
    assert run("publish", "orders", "x", "--broker", url, "--count", "0")[0] == 2
    assert run("dashboard", "--broker", url, "--late", "nan")[0] == 2  # it has no range
    assert run("forget", "--broker", url, "--unread", "nan")[0] == 2
    for days in ("nan", "inf"):
        assert run("postgres", "inbox", "--broker", url, "--prune", days)[0] == 2


@pytest.mark.parametrize("command", [["publish", "orders", "x"], ["dlq", "list", "orders.dead"]])
def test_which_broker(run: Run, url: str, command: list[str]) -> None:
    code, _, error = run(*command)
    assert code == 1
    assert "no broker is configured: give --broker URL or --app MODULE:APP, set STREAMFW_BROKERS" in error
    code, _, error = run(*command, "--broker", "memory://")
    assert code == 1
    assert "memory://: its messages live in one process, and this command's ends at once" in error
    code, _, error = run(*command, "--broker", "nowhere://user:hidden@host")
    assert code == 1
    assert "'nowhere://user@host' has no known scheme; installed brokers: " in error
    assert "kept://, mariadb://, memory://" in error
    code, _, error = run(*command, "--broker", f"{url}-away")
    assert code == 1
    assert error == f"error: kept://user@{url.rpartition('@')[2]}-away does not answer\n"


# -- dead letters


def letter(number: int, body: bytes = b"{}", **headers: str | bytes) -> Outgoing:
    own = {
        "streamfw-error": "ValueError: no such item",
        "streamfw-error-type": "ValueError",
        "streamfw-origin": "orders",
        "streamfw-origin-group": "shop",
        "streamfw-origin-attempt": "5",
    }
    return Outgoing(name="orders.dead", body=body, message_id=str(number), key="k", headers=Headers({**own, **headers}))


def test_an_empty_name(run: Run, url: str) -> None:
    put(url, Outgoing(name="orders", body=b"", message_id="1"))  # the name is known, and has no dead letters yet
    assert run("dlq", "list", "orders.dead", "--broker", url) == (0, "orders.dead is empty.\n", "")
    assert run("dlq", "show", "orders.dead", "--broker", url) == (0, "orders.dead is empty.\n", "")
    assert run("dlq", "requeue", "orders.dead", "--broker", url, "--all") == (0, "0 retried.\n", "")


@pytest.mark.parametrize("verb", [["list"], ["show"], ["requeue", "--all"], ["purge", "--all", "--yes"]])
def test_a_name_that_does_not_exist(run: Run, url: str, verb: list[str]) -> None:
    put(url, letter(0))
    code, out, error = run("dlq", *verb, "ordres.dead", "--broker", url)
    assert (code, out) == (1, "")
    assert error.startswith("error: there is no queue 'ordres.dead': `streamfw status")


def test_list(run: Run, url: str) -> None:
    put(url, *(letter(number) for number in range(3)))
    code, out, _ = run("dlq", "list", "orders.dead", "--broker", url)
    assert code == 0
    lines = [line.split() for line in out.splitlines() if "no such item" in line]
    assert [line[0] for line in lines] == ["0", "1", "2"]
    assert lines[0][3:] == ["orders", "(group", "shop)", "5", "ValueError:", "no", "such", "item"]
    code, out, _ = run("dlq", "list", "orders.dead", "--broker", url, "--limit", "2")
    assert out.count("no such item") == 2
    assert "There are more than these 2" in out


def test_show(run: Run, url: str) -> None:
    put(
        url,
        letter(0, b'{"b": [1, "\xc3\xa9"]}', tenant="a", odd=b"\xff"),
        letter(1, b"not [bold]json\x1b[2J"),
        letter(2, b"\xff\x00"),
    )
    code, out, _ = run("dlq", "show", "orders.dead", "--broker", url)
    assert code == 0
    shown = out[out.index("{") :]
    assert json.loads(shown) == {"b": [1, "é"]}
    assert shown.count("\n") > 4
    assert "header tenant  a" in out
    assert "header odd     b'\\xff'" in out
    assert "ValueError: no such item" in out
    code, out, _ = run("dlq", "show", "orders.dead", "--broker", url, "--id", "2", "--id", "1")
    assert code == 0
    assert "not [bold]json\\x1b[2J\n" in out
    assert "\x1b" not in out
    assert "b'\\xff\\x00'\n" in out


NASTY = "[bold]:warning:[/bold]\x1b[31m\nforged 2026-01-01"
SHOWN = "[bold]:warning:[/bold]\\x1b[31m\\nforged 2026-01-01"


@pytest.mark.parametrize("verb", ["list", "show"])
def test_what_somebody_else_wrote_is_shown_as_it_is_in_one_line(
    run: Run, url: str, verb: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "500")
    headers = dict.fromkeys((ERROR, ORIGIN, ORIGIN_GROUP, ORIGIN_ATTEMPT, NASTY), NASTY)
    put(url, Outgoing(name="orders.dead", body=b"{}", message_id=NASTY, key=NASTY, headers=Headers(headers)))
    code, out, error = run("dlq", verb, "orders.dead", "--broker", url)
    assert (code, error) == (0, "")
    assert out.count(SHOWN) == {"list": 5, "show": 8}[verb]
    assert "\x1b" not in out
    assert not [line for line in out.splitlines() if line.lstrip().startswith("forged")]


@pytest.mark.parametrize("command", [["dlq", "show"], ["dlq", "list"], ["dlq", "errors"], ["peek"]])
def test_no_field_can_begin_a_line(run: Run, url: str, command: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "2000")
    breaks = ["\n", "\n ", "\r", "\r\n", "\v", "\f", "\x1c", "\x85", "\u2028", "\u2029", "\x1bE"]
    text = "a" + "".join(f"{one}forged" for one in breaks)
    headers = Headers(dict.fromkeys((ERROR, ERROR_PLACE, TRACEBACK, ORIGIN, ORIGIN_GROUP, text), text))
    for body in (text, json.dumps(text, ensure_ascii=False), " forged"):
        put(url, Outgoing(name="orders.dead", body=body.encode(), message_id=text, key=text, headers=headers))
    limit = ["--limit", "3"] if command[-1] == "show" else []
    code, out, _ = run(*command, "orders.dead", "--broker", url, *limit)
    assert code == 0 and "forged" in out
    assert all(line.isprintable() and not line.lstrip().startswith("forged") for line in out.split("\n"))


def test_an_error_that_quotes_what_somebody_wrote_drives_no_terminal(run: Run, url: str) -> None:
    put(url, letter(0))
    code, _, error = run("dlq", "show", "orders.dead", "--broker", url, "--id", "\x1b[31m9[/bold]")
    assert (code, error) == (1, "error: not in orders.dead: \\x1b[31m9[/bold]\n")
    assert "\nerror" not in run("dlq", "show", "orders.dead", "--broker", url, "--id", "9\nerror: forged")[2]


def test_show_what_is_not_there(run: Run, url: str) -> None:
    put(url, letter(0))
    code, out, error = run("dlq", "show", "orders.dead", "--broker", url, "--id", "0", "--id", "9")
    assert code == 1
    assert "{}" in out
    assert error == "error: not in orders.dead: 9\n"


def test_requeue(run: Run, url: str) -> None:
    put(url, *(letter(number, tenant="a") for number in range(4)))
    assert run("dlq", "requeue", "orders.dead", "--broker", url, "--id", "1", "--id", "1") == (0, "1 retried.\n", "")
    assert [m.message_id for m in kept(url, "orders.dead")] == ["0", "2", "3"]
    (back,) = kept(url, "orders")
    assert (back.message_id, back.headers.pairs) == ("1", (("tenant", b"a"),))
    code, out, error = run("dlq", "requeue", "orders.dead", "--broker", url, "--id", "1", "--id", "2")
    assert (code, out) == (1, "1 retried.\n")
    assert "1 of 2 ids could not be retried: not in orders.dead (any more)" in error
    assert run("dlq", "requeue", "orders.dead", "--broker", url, "--all")[1] == "2 retried.\n"
    assert len(kept(url, "orders")) == 4


def test_purge(run: Run, url: str) -> None:
    put(url, *(letter(number) for number in range(4)))
    assert run("dlq", "purge", "orders.dead", "--broker", url, "--id", "1") == (0, "1 deleted.\n", "")
    code, out, _ = run("dlq", "purge", "orders.dead", "--broker", url, "--all", stdin="n\n")
    assert code == 1
    assert "Delete every dead letter in orders.dead?" in out
    assert len(kept(url, "orders.dead")) == 3
    code, out, _ = run("dlq", "purge", "orders.dead", "--broker", url, "--all", stdin="y\n")
    assert (code, out.endswith("3 deleted.\n")) == (0, True)
    put(url, letter(9))
    assert run("dlq", "purge", "orders.dead", "--broker", url, "--all", "--yes") == (0, "1 deleted.\n", "")
    assert not kept(url, "orders.dead")


@pytest.mark.parametrize("verb", ["requeue", "purge"])
def test_which_of_them_must_be_said(run: Run, url: str, verb: str) -> None:
    put(url, letter(0))
    for options in ([], ["--all", "--id", "0"]):
        code, out, error = run("dlq", verb, "orders.dead", "--broker", url, *options)
        assert (code, out) == (1, "")
        assert f"{verb} which? Give --id ID (it may be repeated), or --all; not both" in error
    assert len(kept(url, "orders.dead")) == 1


def test_a_queue_that_is_alive_is_not_purged(run: Run, url: str) -> None:
    put(url, Outgoing(name="orders", body=b"", message_id="1"))
    code, _, error = run("dlq", "purge", "orders", "--broker", url, "--all", "--yes")
    assert code == 1
    assert "orders has ordinary messages that never failed, so nothing was deleted" in error
    assert f"`streamfw dlq --broker {redact(url)}` shows where dead letters are" in error
    assert len(kept(url, "orders")) == 1


def test_a_queue_that_is_alive_is_not_requeued(run: Run, url: str) -> None:
    put(url, Outgoing(name="orders", body=b"", message_id="1"))
    for options in (["--all"], ["--id", "1"]):
        code, out, error = run("dlq", "requeue", "orders", "--broker", url, *options)
        assert (code, out) == (1, "")
        assert "orders has ordinary messages that never failed, so nothing was retried" in error
        assert f"`streamfw dlq --broker {redact(url)}` shows where dead letters are" in error
    code, out, _ = run("dlq", "list", "orders", "--broker", url)
    assert code == 0
    assert "This list has 1 ordinary message that never failed. `streamfw dlq --broker" in out
    put(url, Outgoing(name="orders.dead", body=b"", message_id="2"))
    code, out, error = run("dlq", "requeue", "orders.dead", "--broker", url, "--id", "2")
    assert (code, out) == (1, "0 retried.\n")
    assert "not in orders.dead (any more), or without an origin to go back to" in error


# -- of one group


def of_groups(url: str) -> None:
    """Message 0 and 1 failed for the shop, 1 and 2 for the bank."""
    bank: dict[str, Any] = {"streamfw-origin-group": "bank"}
    put(url, letter(0), letter(1), letter(1, **bank), letter(2, **bank))


def test_the_letters_of_one_group(run: Run, url: str) -> None:
    of_groups(url)
    code, out, _ = run("dlq", "list", "orders.dead", "--broker", url, "--group", "bank")
    assert [line.split()[0] for line in out.splitlines() if "no such item" in line] == ["1", "2"]
    assert "group shop" not in out
    assert run("dlq", "list", "orders.dead", "--broker", url, "--group", "bnak")[1] == (
        "orders.dead has no dead letters of group bnak.\n"
    )
    code, out, _ = run("dlq", "show", "orders.dead", "--broker", url, "--group", "bank", "--id", "1")
    assert code == 0 and out.count("group bank") == 1 and "shop" not in out
    options = ["orders.dead", "--broker", url, "--group"]
    assert run("dlq", "requeue", *options, "bank", "--id", "2", "--id", "0") == (
        1,
        "1 retried.\n",
        "error: 1 of 2 ids could not be retried: not in orders.dead (any more)\n",
    )
    assert run("dlq", "purge", *options, "shop", "--id", "0") == (0, "1 deleted.\n", "")
    assert run("dlq", "purge", *options, "nobody", "--all", "--yes") == (0, "0 deleted.\n", "")
    assert len(kept(url, "orders.dead")) == 2


@pytest.mark.parametrize("verb", [["requeue"], ["purge", "--yes"]])
def test_one_id_of_several_groups_is_not_taken_for_one(run: Run, url: str, verb: list[str]) -> None:
    """This broker takes letters by their id."""
    of_groups(url)
    for which in (["--all"], ["--id", "1"]):
        which = [word for word in verb if word != "--yes" or which == ["--all"]] + which
        code, out, error = run("dlq", *which, "orders.dead", "--broker", url, "--group", "bank")
        assert (code, out) == (1, "")
        assert "ids are here for other groups as well" in error and "The first: 1, of bank, shop" in error
    assert len(kept(url, "orders.dead")) == 4


def test_requeue_by_cause_leaves_all_other_letters(run: Run, url: str) -> None:
    timeout: dict[str, Any] = {ERROR: "TimeoutError", ORIGIN_GROUP: "bank"}
    put(url, letter(0), letter(1, **timeout), letter(2, **timeout))
    requeue = ["dlq", "requeue", "orders.dead", "--broker", url, "--search"]
    assert run(*requeue, "", "--all")[:2] == run(*requeue, "timeout", "--id", "0")[:2] == (1, "")
    assert run(*requeue, "no such cause") == (0, "0 retried.\n", "")
    assert run(*requeue, "timeout") == (0, "2 retried.\n", "")

    put(url, letter(0, **timeout), letter(3, **timeout))
    code, out, error = run(*requeue, "timeout")
    assert (code, out) == (1, "1 retried.\n")
    assert "1 left in orders.dead" in error and error.endswith("The ids: 0\n")
    assert [one.message_id for one in kept(url, "orders.dead")] == ["0", "0"]


def test_letters_of_several_groups_are_told(run: Run, url: str) -> None:
    of_groups(url)
    said = "2 deleted, of 2 groups: bank, shop.\n"
    assert run("dlq", "purge", "orders.dead", "--broker", url, "--id", "1") == (0, said, "")


def test_purge_leaves_what_is_no_dead_letter(run, url):
    put(url, *map(letter, range(150)), Outgoing(name="orders.dead", body=b"", message_id="alive"))
    put(url, Outgoing(name="orders", body=b"", message_id="alive"))
    for name in ("orders", "orders.dead"):
        assert run("dlq", "purge", name, "--broker", url, "--id", "alive")[0] == 1
    code, out, _ = run("dlq", "purge", "orders.dead", "--broker", url, "--all", "--yes")
    assert code == 0 and "150 deleted" in out and "--force" in out
    assert [one.message_id for name in ("orders", "orders.dead") for one in kept(url, name)] == ["alive", "alive"]
    assert run("dlq", "purge", "orders.dead", "--broker", url, "--all", "--yes", "--force") == (0, "1 deleted.\n", "")


def test_letters_are_grouped_searched_and_shown_with_their_traceback(run: Run, url: str) -> None:
    details = {ERROR_PLACE: "shop.py:7 in ship", TRACEBACK: "Traceback:\n  stock[item]\x1b"}
    put(url, *(letter(number, **details, **{ERROR: f"KeyError: '{item}'"}) for number, item in enumerate("abc")))
    put(url, letter(3, json.dumps({"item": "Grüntee"}).encode()))

    def records(*command: str) -> Any:
        return json.loads(run("dlq", *command, "orders.dead", "--broker", url, "--json")[1])

    ids = [one["id"] for one in records("list")]
    assert [(one["letters"], one["place"]) for one in records("errors")] == [(3, "shop.py:7 in ship"), (1, "")]
    assert "shop.py:7" in run("dlq", "errors", "orders.dead", "--broker", url)[1]
    assert [one["id"] for one in records("list", "--search", "grüntee")] == ids[3:]
    assert [one["id"] for one in records("list", "--search", "keyerror", "--skip", "1", "--limit", "1")] == ids[1:2]
    assert records("show")[0]["traceback"] == details[TRACEBACK]
    out = run("dlq", "show", "orders.dead", "--broker", url)[1]
    assert "shop.py:7 in ship" in out and "  | Traceback:\n  |   stock[item]\\x1b\n" in out
