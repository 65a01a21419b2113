"""Checks of the results of the `storing` programs that run on a dump and on a server. Each has its program's name."""


def queues(got):
    assert sorted(got) == [[number, f"m{number}", "ключ", "ä", " two\nlines"] for number in (2, 3, 4)]


def switches(got):
    got.remove([3, "new"])  # a requeued letter has no place in the order
    assert got == [[1, "placed"], [2, "paid"]]


def retries(got, has_delays=True):
    expected = [["failed", True], ["first", True], ["second", False]]
    if has_delays:
        expected.insert(0, ["delayed", False])
    assert sorted(got) == expected
    assert got.index(["first", True]) < got.index(["second", False])


def jobs(got, commit):
    assert got == {
        "states": {"done": "done", "dead": "dead", "cancelled": "cancelled", "waiting": "waiting"},
        "listed": [["waiting", "cancelled", "dead", "done"], 6],
        "result": "DONE",
        "progress": {"of": "done"},
        "error is kept": True,
        "input and attempts": [None, 0] if commit == "2c68d70f" else ['"dead"', 1],
        "ended members": [[1, 1], [0, 0]],
        "keys of sets hold": True,
        "results": ["WAITING", [["DONE 0", "OPEN 1", "OPEN 3"], 1], [["WHOLE 0", "WHOLE 1"], 0]],
        "handled": ["end of half", "end of whole", "open 1", "open 3", "waiting", "whole 0", "whole 1"],
    }


def outbox(got):
    assert got["placed"] == [["kept", "k"], ["kept", "w"], ["replaced", "n"]]
    assert got["found"] == [True] * 4
    plain = [one for one in got["handled"] if one[0].startswith("plain")]
    assert plain == [[f"plain {number}", f"p{number}", "ключ", "ä"] for number in range(3)]
    others = sorted(one[:2] for one in got["handled"] if one not in plain)
    assert others == [[text, text[0]] for text in ("due", "kept", "later", "new", "window")]


def held(got):
    for name in ("unread", "forbidden", "full"):
        assert got[name] == [[number, f"{name} {number}", "ключ", "ä"] for number in range(4)]


def pauses(got):
    assert got == {"while paused": [], "resumed": ["other", "own"]}


def refunds(got):
    assert got == [[2, "no way"]]
