"""A handler ends alike in the event loop, in a thread and in a child process."""

import pickle
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress

import httpx
import pydantic
import pytest

from streamfw import Ack, App, Batch, DeadLetter, Router
from streamfw.engine.runtime.offload import error_pickling
from streamfw.errors.tracebacks import error_location
from streamfw.outcome.policy import Policy
from tests.helpers import PATIENCE, eventually, pumps_of

from . import endings

pytestmark = pytest.mark.slow

# What a rule of `on_error` may read.
FACTS = """
    error.args  error.__notes__  error.__suppress_context__  error.status  error.code  error.errno  error.filename
    error.name  error.lineno  error.start  error.pos  error.returncode  error.stderr  error.after  error.counted
    error.reason  error.error_type  error.response.status_code  error.response.json()  error.request.url
    error.headers["Retry-After"]  error.request_info.method  error.orig.status
    error.errors()[0]["loc"]  error.errors[0].response.status_code  error.original.status  error.of_rights
    error.errors()[0]["type"]  error.errors()[0]["msg"]  error.errors()[1]
    error.headers_over  error.message_id  str(error)
""".split()  # noqa: SIM905


def facts_of(error: BaseException | None, depth: int = 3) -> dict[str, object]:
    if error is None or not depth:
        return {}
    facts: dict[str, object] = {}
    for expression in FACTS:
        with suppress(Exception):
            facts[expression] = repr(eval(expression, {"error": error}))
    # A handler's own frame has another name in each place.
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == endings.__file__]
    return facts | {
        "classes": list(dict.fromkeys(cls.__qualname__ for cls in type(error).__mro__)),
        "is generated": isinstance(error, endings.Generated),
        "lines": [frame.line for frame in frames if not frame.name.startswith(("blocking", "awaited"))],
        "cause": facts_of(error.__cause__, depth - 1),
        "context": facts_of(error.__context__, depth - 1),
        "members": [facts_of(member) for member in getattr(error, "exceptions", ())],
    }


def differences(one: object, other: object, path: str = "") -> Iterator[str]:
    if isinstance(one, dict) and isinstance(other, dict):
        for key in one | other:
            yield from differences(one.get(key), other.get(key), f"{path}/{key}")
    elif one != other:
        yield f"{path}: {one} != {other}"


def by_status(error: httpx.HTTPStatusError) -> DeadLetter:
    return DeadLetter(f"the rule has seen {error.response.status_code}")


async def ends_of(handler: Callable[..., object], names: list[str], monkeypatch, **options) -> dict[str, dict]:
    """Return the first outcome of each of these endings, and what its rules and its dead letter get of the error."""
    ends: dict[str, dict] = {}
    conclude = Policy.conclude

    def record(policy, verdict):
        errors = [facts_of(ending.error) for ending in verdict]
        outcomes = conclude(policy, verdict)
        for ending, error, outcome in zip(verdict, errors, outcomes, strict=True):
            end = {"outcome": type(outcome), "by rule": ending.by_rule, "error": error}
            end |= {name: getattr(outcome, name, None) for name in ("reason", "error_type", "after", "counted")}
            if error.get("lines"):  # Python itself replaces a `StopIteration`, outside of the handler.
                end["place"] = error_location(ending.error)
            ends.setdefault(ending.message.message_id, end)
        return outcomes

    def failed() -> list[str]:
        return [name for name, end in ends.items() if end["outcome"] is not Ack]

    router = Router()
    router.subscriber("endings", attempts=1, on_error={httpx.HTTPStatusError: by_status}, **options)(handler)
    app = App(router, broker="memory://")
    with monkeypatch.context() as patch:
        patch.setattr(Policy, "conclude", record)
        async with app.running():
            counters = pumps_of(app)[0].counters
            for name in names:
                await app.publish("endings", name, message_id=name)
            await eventually(lambda: counters.acked + len(failed()) == len(names), PATIENCE)
    return {name: {"outcome": Ack} for name in names} | {name: ends[name] for name in failed()}


async def test_each_outcome_error_and_exit(monkeypatch):
    names = list(endings.ENDINGS)
    in_loop = await ends_of(endings.awaited, names, monkeypatch)
    in_thread = await ends_of(endings.blocking, names, monkeypatch)
    in_child = await ends_of(endings.blocking, names, monkeypatch, run_in="process")
    assert in_child["httpx"]["reason"] == "the rule has seen 404"
    assert list(differences(in_child, in_thread)) == []
    assert list(differences(in_thread, in_loop)) == []


async def test_an_error_of_pydantic_whose_input_cannot_be_pickled(monkeypatch):
    error = (await ends_of(endings.validates_a_view, ["view"], monkeypatch, run_in="process"))["view"]["error"]
    assert error["classes"][:2] == ["ValidationError", "ValueError"]
    assert error['error.errors()[0]["loc"]'] == "('id',)"
    assert "Input should be a valid integer" in error["str(error)"]


def test_an_error_that_cannot_be_created_keeps_its_bases_and_its_text(monkeypatch):
    monkeypatch.setattr(error_pickling, "_own_pickle", lambda *_: None)
    with pytest.raises(pydantic.ValidationError) as raised:
        endings.Order.model_validate({})
    restored = pickle.loads(error_pickling.pickle_with_errors(raised.value))
    assert isinstance(restored, ValueError)
    assert (type(restored).__name__, str(restored)) == ("ValidationError", str(raised.value))


async def test_the_errors_in_the_result_of_a_batch(monkeypatch):
    names = ["httpx", "a cause", "a local class", "an own dead letter"]
    batch = Batch(len(names), wait=PATIENCE)
    in_loop = await ends_of(endings.awaited_batch, names, monkeypatch, batch=batch)
    in_thread = await ends_of(endings.blocking_batch, names, monkeypatch, batch=batch)
    in_child = await ends_of(endings.blocking_batch, names, monkeypatch, batch=batch, run_in="process")
    assert in_child["httpx"]["reason"] == "the rule has seen 404"
    assert in_child == in_thread == in_loop
