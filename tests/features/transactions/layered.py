"""Generated programs of a layered service, and a model of what they leave behind.

A step is ``(verb, session, number)``. The model knows nothing of savepoints: each session has a transaction of its own.
"""

import asyncio
import random
from contextlib import asynccontextmanager
from inspect import isawaitable

from sqlalchemy import create_engine, func, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from .sites import Sale

WRITES = ("add", "insert", "function", "publish using")
_VERBS = (*WRITES, "add", "read", "read", "publish", "nest", "unnest", "commit", "commit", "rollback", "duplicate")
_FUNCTION = {
    "postgresql": "create function sell(n int) returns int language sql as 'insert into sale values (n) returning id'",
    "mysql": "create function sell(n int) returns int deterministic begin insert into sale values (n); return n; end",
}


@asynccontextmanager
async def maker_of(site, blocking=False, **options):
    """Yield a sessionmaker. Except on SQLite, the database gets the function `sell`, which writes."""
    if site.name in _FUNCTION:
        site.sql(_FUNCTION[site.name])
    engine = (create_engine if blocking else create_async_engine)(site.engine_url(blocking), **options)
    try:
        yield (sessionmaker if blocking else async_sessionmaker)(engine)
    finally:
        await done(engine.dispose())


async def done(result):
    return await result if isawaitable(result) else result


def generated(seed, n, concurrent):
    chance = random.Random(f"{seed} {n}")
    numbers = iter(range(n * 1000, n * 1000 + 1000))
    steps = []
    depths = [0, 0, 0]
    session = 0
    for _ in range(chance.randint(2, 14)):
        if chance.random() < 0.35:
            session = chance.randrange(3)
        verb = chance.choice(_VERBS)
        if verb == "unnest":
            verb = chance.choice(["release", "undo"]) if depths[session] else "close"
        depths[session] += {"nest": 1, "release": -1, "undo": -1}.get(verb, 0)
        if verb in ("commit", "rollback", "close", "duplicate"):
            depths[session] = 0
        steps.append((verb, session, next(numbers)))
        if concurrent and chance.random() < 0.08:
            steps.append(("gather", None, [_of_one_task(chance, numbers) for _ in range(3)]))
    for session in chance.sample(range(3), 3):
        steps.append((chance.choice([*["commit"] * 6, "rollback", "close", "read"]), session, 0))
    return steps


def _of_one_task(chance, numbers):
    session = next(numbers) + 3
    verbs = [*chance.choices([*WRITES, "read"], k=2), chance.choice(["commit", "commit", "close", "duplicate"])]
    return [(verb, session, next(numbers)) for verb in [*verbs, chance.choice(["publish", "rollback"])]]


def expected(steps):
    """Return the effects that stay, or None if the attempt must fail."""
    effects = []  # in their order
    levels = {}
    for verb, session, number in _in_sequence(steps):
        own = levels.setdefault(session, [[]])
        if verb == "publish" or verb in WRITES:
            effects.append(("publish" if "publish" in verb else "write", number))
        if verb in WRITES:
            own[-1].append(effects[-1])
        elif verb == "nest":
            own.append([])
        elif verb == "release":
            released = own.pop()
            own[-1] += released
        elif verb == "commit":
            del levels[session]
        elif verb in ("undo", "rollback", "close", "duplicate"):
            undone = own.pop() if verb == "undo" else [effect for level in levels.pop(session) for effect in level]
            first = len(effects) - len(undone)
            if effects[first:] != undone:
                return None
            del effects[first:]
    return None if any(map(any, levels.values())) else sorted(effects)


def may_refuse_a_close(steps):
    """Return whether a session commits, and is then closed with a publish, but without a write that its text shows."""
    since_commit = {}
    for verb, session, _ in _in_sequence(steps):
        verbs = since_commit.get(session)
        if (
            verb == "close"
            and verbs
            and "publish using" in verbs
            and ("undo" in verbs or not {"add", "insert"} & verbs)
        ):
            return True
        if verb == "commit":
            since_commit[session] = set()
        elif verb in ("rollback", "close", "duplicate") and verbs:
            del since_commit[session]
        elif verbs is not None and verb not in ("rollback", "close", "publish"):
            verbs.add(verb)
    return False


def _in_sequence(steps):
    for step in steps:
        yield from (one for task in step[2] for one in task) if step[0] == "gather" else [step]


async def run(steps, maker, publisher):
    sessions = {}
    for verb, name, number in steps:
        if verb == "gather":
            await asyncio.gather(*(run(task, maker, publisher) for task in number))
            continue
        if name not in sessions:
            sessions[name] = maker()
        await _take(verb, sessions[name], number, publisher)


async def _take(verb, session, number, publisher):
    if verb == "add":
        session.add(Sale(id=number))
        await done(session.flush())
    elif verb == "function" and session.bind.dialect.name != "sqlite":
        await done(session.execute(text("select sell(:n)"), {"n": number}))
    elif verb in ("insert", "function"):
        await done(session.execute(text("/* a sale */ insert into sale values (:n)"), {"n": number}))
    elif verb == "read":
        await done(session.execute(select(func.count(Sale.id))))
    elif verb == "duplicate":
        try:
            await done(session.execute(text("insert into sale values (-1)")))
        except IntegrityError:
            await done(session.rollback())
    elif "publish" in verb:
        await done(publisher.publish(number, using=session if "using" in verb else None))
    elif verb == "nest":
        session.info.setdefault("savepoints", []).append(await done(session.begin_nested()))
    elif verb in ("release", "undo"):
        savepoint = session.info["savepoints"].pop()
        await done(savepoint.commit() if verb == "release" else savepoint.rollback())
    else:
        await done(getattr(session, verb)())
