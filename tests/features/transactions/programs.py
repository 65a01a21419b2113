"""Generated handlers, and the model of what they leave behind.

A program is a list of steps. Writes, events and `after_commit` steps have numbers that no other program has.

The model keeps the numbers of a savepoint unless that is rolled back. A program that raises keeps nothing, and
``COMMIT`` does nothing. A rollback fails the attempt, unless it is that of a session with nothing to undo but its open
savepoints.

After an *abuse*, such as a caught error, databases and ORMs differ in whether the handler can go on. Then the
model allows two ends: done with all that it has kept, or a dead letter with nothing.
"""

import asyncio
import random
from contextlib import suppress
from itertools import count
from typing import NamedTuple

from streamfw import DeadLetter, Drop

EFFECTS = ("write", "publish", "after_commit")
ABUSES = ("commit", "rollback", "sql rollback", "catch", "caught timeout")


class Undo(Exception):
    """Rolls a savepoint back."""


class Program(NamedTuple):
    """The first attempt ends with `first`, and the second with `second`."""

    steps: list
    first: str
    second: str


def generated(seed, number, can_time_out):
    rng, numbers = random.Random(f"{seed} {number}"), count(number * 1000)
    abuses = ABUSES[: None if can_time_out else -1] if rng.random() < 0.35 else ()

    def steps(depth):
        made = []
        for _ in range(rng.randint(1, 4) + 2 * (depth == 0)):
            draw = rng.random()
            if draw < 0.25 and depth < 2:
                made.append(("savepoint", steps(depth + 1), rng.choice(["release", "roll back", "failing flush"])))
            elif draw < 0.28:
                made.append(("sql commit",))
            elif draw < 0.45 and abuses:
                made.append((rng.choice(abuses),))
            else:
                made.append((rng.choice(EFFECTS), next(numbers)))
        return made

    ends = ["return"] * 6 + ["raise", "raise", "failing flush", "drop", "dead letter"] + ["timeout"] * can_time_out
    return Program(steps(0), rng.choice(ends), rng.choice(ends))


async def run(program, attempt, access, slow, committed):
    async def fail():
        await access.write(-1)
        await access.flush()

    async def time_out():
        await access.flush()
        async with asyncio.timeout(0.02):
            await access.execute(slow)

    async def take(steps):
        for step in steps:
            match step:
                case ("write" | "publish" as what, number):
                    await getattr(access, what)(number)
                case ("after_commit", number):
                    await access.after_commit(lambda number=number: committed.append(number))
                case ("savepoint", inner, end):
                    with suppress(Undo):
                        async with access.savepoint():
                            await take(inner)
                            if end == "failing flush":
                                with suppress(Exception):
                                    await fail()
                            if end != "release":
                                raise Undo
                case ("commit" | "rollback" as how,):
                    await access.end(how)
                case ("sql commit" | "sql rollback" as how,):
                    await access.execute(how.removeprefix("sql "))
                case ("catch",):
                    with suppress(Exception):
                        await access.execute("insert into sale values (-1)")
                case ("caught timeout",):
                    with suppress(TimeoutError):
                        await time_out()

    await take(program.steps)
    match program.first if attempt == 1 else program.second:
        case "raise":
            raise ValueError
        case "failing flush":
            await fail()
        case "timeout":
            await time_out()
        case "drop":
            return Drop()
        case "dead letter":
            return DeadLetter()


def allowed(program, is_session):
    """Return the ends that the model allows. Each is whether there is a dead letter, and the effects."""
    used = set()
    levels = [[]]  # the effects of the transaction, and of each open savepoint

    def take(steps):
        for step in steps:
            used.add(step[0])
            if step[0] == "savepoint":
                levels.append(own := [])
                take(step[1])
                if levels[-1] is own:
                    levels.pop()
                    levels[-1] += own if step[2] == "release" else []
            elif step[0] in EFFECTS:
                levels[-1].append(step)
            elif step[0] == "sql rollback" or (step[0] == "rollback" and (levels[0] or not is_session)):
                used.add("fatal rollback")
            elif step[0] == "rollback":
                del levels[1:]

    take(program.steps)
    dead = (True, [])
    ends = {"return": (False, sorted(levels[0])), "drop": (False, []), "dead letter": dead}
    if "fatal rollback" in used:
        return [dead, *[ends["drop"]] * ("drop" in (program.first, program.second))]
    second = ends.get(program.second, dead)
    return [ends.get(program.first, second), *[second, dead] * bool(used & set(ABUSES))]
