"""Turns the acts and rules of a program into real results, errors and `on_error`."""

import asyncio
import builtins

import streamfw
from streamfw import PartialFailure, Retry, errors

from .programs import OUTCOMES, Act, Answer, Program, leading

_RETRIES = {"RetryAfter": {"after": 0.001}, "Uncounted": {"counted": False}}


def _error_type(name: str) -> type[BaseException]:
    return getattr(builtins, name, None) or getattr(errors, name)


def _made(answer: Answer, as_class: bool = False) -> object:
    if answer in (None, "value"):
        return answer
    if isinstance(answer, tuple):
        return ExceptionGroup("several", [_made(member) for member in answer])
    if answer in _RETRIES:
        return Retry(**_RETRIES[answer])
    if answer in OUTCOMES:
        outcome = getattr(streamfw, answer)
        return outcome if as_class else outcome()
    return _error_type(answer)("on purpose")


def on_error(program: Program) -> dict:
    def rule(outcome: str) -> object:
        if program.rules_as == "function":
            return lambda error: _made(outcome)
        return _made(outcome, program.rules_as == "class")

    return {_error_type(error): rule(outcome) for error, outcome in program.rules.items()}


async def perform(acts: list[Act]) -> object:
    """End a call of the handler."""
    spelling, answer = leading(acts)
    verb, _, form = spelling.partition(" ")
    if form == "in tasks":
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.Event().wait())
            for member in answer:
                tasks.create_task(perform([Act("raise", member)]))
    result = _spelled(form, answer, [_made(act.answer, form == "classes") for act in acts])
    if verb == "raise":
        raise result
    return result


def _spelled(form: str, answer: Answer, each: list) -> object:
    match form:
        case "list" | "classes":
            return each
        case "tuple":
            return tuple(each)
        case "partial":
            return PartialFailure({index: error for index, error in enumerate(each) if error is not None})
        case "short":
            return each[1:]
        case "long":
            return [*each, None]
        case "outside":
            return PartialFailure({len(each): _made(answer)})
        case "text":
            return "x" * len(each)
        case "coroutine":
            return asyncio.sleep(0)
    return _made(answer, form == "class")
