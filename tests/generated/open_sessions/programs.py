"""Programs that take payments through joined sessions, and may leave those open or keep their objects.

Each payment debits the program's account, and stores an order with the balance that it has read. So the stored rows
show a payment that was lost, repeated or stored in part, and a read of an undone value.
"""

import asyncio
import random
import threading
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from sqlalchemy import select, text, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.util import greenlet_spawn

OPENING_BALANCE = 100
PAYMENTS = 3  # at most, for each account. The message `n` pays from the account `n // PAYMENTS`.


class Base(DeclarativeBase): ...


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    balance: Mapped[int]


class Order(Base):
    __tablename__ = "purchase"
    id: Mapped[int] = mapped_column(primary_key=True)
    message: Mapped[int]
    balance_before: Mapped[int]


class Program(NamedTuple):
    session: str
    expires: bool
    read: str
    write: str
    between: str  # what follows the debit, before the order is added
    end: str
    failure: str  # where the first call for each message fails

    @property
    def follows_the_manual(self):
        return self.read != "kept object" and self.end != "nothing"


def generated(seed, number):
    chance = random.Random(f"{seed} {number}")
    session = chance.choice(["scoped", "scoped", "scoped", "dropped", "closed"])
    reads = ["get", "query", "merge"] + ["kept object"] * 2 * (session == "scoped")
    ends = ["commit", "commit", "commit and read"] + ["nothing"] * (session != "closed")
    return Program(
        session,
        expires=chance.random() < 0.3,
        read=chance.choice(reads),
        write=chance.choice(["attribute", "attribute", "update", "text"]),
        between=chance.choice(["nothing", "flush", "commit"]),
        end=chance.choice(ends),
        failure=chance.choice(["nowhere", "after the debit", "before the commit", "after the commit", "middleware"]),
    )


def amount_of(message):
    return 2 ** (message % PAYMENTS)


class Shop:
    """Runs one program for each account."""

    def __init__(self, programs, engine):
        self.programs = programs
        self._calls = Counter()
        self._is_async = engine.dialect.is_async
        self._new_session = partial(Session, getattr(engine, "sync_engine", engine))
        self._scoped = {}
        self._accounts = {}
        self._loaded = []  # keeps the objects alive, because an identity map is weak

    def handler(self, kind):
        def in_thread(n: int):
            self._pay(n)

        async def in_loop(n: int):
            await self._blocking(self._pay, n)

        return in_thread if kind == "def" else in_loop

    async def fails(self, message, call_next):
        result = await call_next(message)
        self._fail_at("middleware", int(message.body))
        return result

    async def repeats(self, message, call_next):
        with suppress(ConnectionError):
            return await call_next(message)
        return await call_next(message)

    def _blocking(self, function, *args):
        return (greenlet_spawn if self._is_async else asyncio.to_thread)(function, *args)

    def _fail_at(self, place, n):
        if self._calls[n] == 1 and self.programs[n // PAYMENTS].failure == place:
            raise ConnectionError("the bank is down")

    def _pay(self, n):
        self._calls[n] += 1
        program = self.programs[n // PAYMENTS]
        session = self._new_session(expire_on_commit=program.expires)
        if program.session == "scoped":
            worker = asyncio.current_task() if self._is_async else threading.get_ident()
            session = self._scoped.setdefault((worker, program.expires), session)
        try:
            self._pay_in(session, program, n)
        finally:
            if program.session == "closed":
                session.close()

    def _pay_in(self, session, program, n):
        account = self._account(session, program.read, n // PAYMENTS)
        self._loaded.append(account)
        before = account.balance
        after = before - amount_of(n)
        if program.write == "attribute":
            account.balance = after
        elif program.write == "update":
            session.execute(update(Account).filter_by(id=account.id).values(balance=after))
        else:
            session.execute(text(f"update account set balance = {after} where id = {account.id}"))
        if program.between != "nothing":
            getattr(session, program.between)()
        self._fail_at("after the debit", n)
        session.add(Order(message=n, balance_before=before))
        self._fail_at("before the commit", n)
        if program.end != "nothing":
            session.commit()
        if program.end == "commit and read":
            self._loaded += session.scalars(select(Order).filter_by(message=n))
        self._fail_at("after the commit", n)

    def _account(self, session, read, number):
        if read == "query":
            return session.scalar(select(Account).filter_by(id=number))
        if read == "merge":
            return session.merge(Account(id=number))
        if read == "get" or number not in self._accounts:
            self._accounts[number] = session.get(Account, number)
        return self._accounts[number]
