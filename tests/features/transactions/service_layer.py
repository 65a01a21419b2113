"""Generated programs that use the ORM as services do: with providers, scoped sessions, listeners and unflushed changes.

A program runs its parts one after another, each in one session. `layered` has the sessions that overlap.
"""

import asyncio
import random
import threading
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from functools import partial
from operator import itemgetter
from typing import NamedTuple

from dishka import Provider, Scope, make_async_container, provide
from sqlalchemy import event, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.util import greenlet_spawn

from streamfw import Message
from streamfw.integrations.dishka import FromDishka, MessageProvider

_VERBS = [
    "debit",
    "debit",
    "pay once",
    "pay once",
    "add",
    "delete",
    "query",
    "flush",
    "commit",
    "rollback",
    "duplicate",
]
_SCOPED_ENDS = [["commit"], ["commit"], ["commit", "commit"], ["commit", "query"], ["rollback"]]
_PROVIDERS = ["block", "block", "commit", "commit if begun", "close"]


class Base(DeclarativeBase): ...


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    balance: Mapped[int]


def open_accounts(site, numbers):
    site.sql("create table if not exists account (id integer primary key, balance integer)")
    site.sql("delete from account")
    site.sql("insert into account values " + ", ".join(f"({number}, 100)" for number in numbers))


def balances(site):
    return dict(site.sql("select id, balance from account"))


class Program(NamedTuple):
    """`parts`: the kind of a session, and its steps. `failure`: where the first call fails."""

    parts: list
    provider: str
    expires: bool
    failure: str | None


def generated(seed, n):
    chance = random.Random(f"{seed} {n}")
    new_rows = iter(range(n * 100 + 2, n * 100 + 100))
    provider = chance.choice(_PROVIDERS)
    expires = chance.random() < 0.4
    parts = []
    for kind in [*chance.choices(["own", "scoped", "scoped"], k=chance.randint(0, 3)), "provided"]:
        verbs = chance.choices(_VERBS, k=chance.randint(1, 3))
        if kind == "scoped":
            verbs += chance.choice(_SCOPED_ENDS)
        elif kind == "own":
            verbs += chance.choice([["commit"], ["commit"], []])
        elif provider == "block":
            verbs = [verb for verb in verbs if verb not in ("commit", "rollback", "duplicate")]
        accounts = [0, 1]
        if not expires and kind != "provided":  # a lasting session would not notice the other one's changes
            accounts = [0] if kind == "own" else [1]
        rows = [next(new_rows) if verb == "add" else n * 100 + chance.choice(accounts) for verb in verbs]
        parts.append((kind, list(zip(verbs, rows, strict=True))))
    return Program(parts, provider, expires, chance.choice([None, "handler", "middleware"]))


class Provided(NamedTuple):
    session: Session


class Service:
    """Runs programs. `seen` has what each call has read, and `told` has what its listener has got."""

    def __init__(self, programs, engine, fails, shares_sessions):
        class Tracked(Session): ...

        self.programs = programs
        self.calls = Counter()
        self.seen = defaultdict(list)
        self.told = defaultdict(list)
        self._fails = fails
        self._shares_sessions = shares_sessions
        self._is_async = engine.dialect.is_async
        self._new_session = partial(Tracked, getattr(engine, "sync_engine", engine))
        self._scoped = {}
        self._kept = []  # an identity map is weak
        event.listen(Tracked, "after_flush", self._collect)
        event.listen(Tracked, "after_rollback", lambda session: session.info.pop("events", None))
        event.listen(Tracked, "after_commit", self._tell)

    def _collect(self, session, _):
        session.info["flushes"] = session.info.get("flushes", 0) + 1
        for account in sorted([*session.new, *session.dirty], key=lambda account: account.id):
            n = account.id // 100
            session.info.setdefault("events", []).append((n, self.calls[n], account.id, account.balance))

    def _tell(self, session):
        """Tell a commit's events by account. A retry's `get` can find its object in the session, and then causes no
        autoflush. So the order of different accounts depends on the worker that gets the retry."""
        by_account = sorted(session.info.pop("events", []), key=itemgetter(2))
        for n, call, *change in by_account:
            self.told[n, call].append(change)

    def blocking(self, function, *args):
        return (greenlet_spawn if self._is_async else asyncio.to_thread)(function, *args)

    def container(self):
        async def provided(message: Message) -> AsyncIterator[Provided]:
            program = self.programs[int(message.body)]
            session = self._new_session(expire_on_commit=program.expires)
            with ExitStack() as stack:
                stack.enter_context(session)
                if program.provider == "block":
                    stack.enter_context(session.begin())
                yield Provided(session)
                if program.provider == "commit" or (program.provider == "commit if begun" and session.in_transaction()):
                    stack.callback(session.commit)
                await self.blocking(stack.close)

        class Services(Provider):
            session = provide(staticmethod(provided), scope=Scope.REQUEST)

        return make_async_container(Services(), MessageProvider())

    def handler(self, kind):
        def in_thread(n: int, provided: FromDishka[Provided]):
            self._run(n, provided.session)

        async def in_loop(n: int, provided: FromDishka[Provided]):
            await self.blocking(self._run, n, provided.session)

        return in_thread if kind == "def" else in_loop

    async def middleware(self, message, call_next):
        result = await call_next(message)
        self._fail_in("middleware", int(message.body))
        return result

    def _fail_in(self, place, n):
        if self._fails and self.calls[n] == 1 and self.programs[n].failure == place:
            raise LookupError("the first call fails after its commits")

    def _run(self, n, provided):
        program = self.programs[n]
        self.calls[n] += 1
        for kind, steps in program.parts:
            with self._new_session(expire_on_commit=program.expires) as own:
                session = {"own": own, "provided": provided, "scoped": self._scoped_session(n)}[kind]
                for verb, row in steps:
                    self._take(session, verb, row, self.seen[n, self.calls[n]])
        self._fail_in("handler", n)

    def _scoped_session(self, n):
        """Return one that survives the attempt. If sessions are shared, it also serves other messages."""
        worker = asyncio.current_task() if self._is_async else threading.get_ident()
        expires = self.programs[n].expires
        key = (worker if self._shares_sessions else n, expires)
        return self._scoped.setdefault(key, self._new_session(expire_on_commit=expires))

    def _take(self, session, verb, row, seen):
        if verb in ("flush", "commit", "rollback"):
            getattr(session, verb)()
        elif verb == "duplicate":
            with suppress(IntegrityError):
                session.execute(text("insert into sale values (-1)"))
            session.rollback()
        elif verb == "add":
            account = Account(id=row, balance=0)
            if row % 2:
                account = session.merge(account)
            self._kept.append(account)
            session.add(account)
        elif verb == "delete":
            if added := session.get(Account, row + 2, populate_existing=True):
                session.delete(added)
        else:
            query = select(Account).filter_by(id=row)
            account = session.scalar(query) if verb == "query" else session.get(Account, row)
            self._kept.append(account)
            seen.append(account.balance)
            if verb == "debit" or (verb == "pay once" and account.balance == 100):
                account.balance -= 1

    async def close(self):
        for session in self._scoped.values():
            await self.blocking(session.close)
