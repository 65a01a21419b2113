"""A program is a list of steps on one session. It runs in a handler, and on a plain session of SQLAlchemy.

The program `n` has the row `n * 100` from the start, and writes rows up to `n * 100 + 99`.
"""

import random
from contextlib import suppress

from sqlalchemy import func, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

WRITES = ("add", "change", "delete", "insert", "function", "raw", "publish using", "get or create")
NO_WRITES = ("read", "same value", "no match", "lock", "undone", "duplicate in a savepoint")
ENDS = ("commit", "rollback", "close", "reset", "transaction.rollback", "transaction.close")
_AFTER_ERRORS = ("duplicate", "rollback in except", "begin fails")


class Base(DeclarativeBase): ...


class Item(Base):
    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    stock: Mapped[int] = mapped_column(default=0)


def generated(seed, n):
    chance = random.Random(f"{seed} {n}")
    steps = []
    for _ in range(chance.randint(1, 4)):
        steps += chance.choices([*WRITES, *NO_WRITES, *NO_WRITES, "flush", "publish"], k=chance.randint(0, 2))
        steps += chance.choices([*ENDS, *["commit"] * 4, "begin"])
        if chance.random() < 0.06:
            steps.append(chance.choice(_AFTER_ERRORS))
    return steps + chance.choices(WRITES, k=chance.randint(0, 1))


def may_fail(steps):
    """Return whether the manual lets the attempt fail: a rollback or a close has something to discard."""
    uncommitted = set()
    for index, step in enumerate(steps):
        if step in _AFTER_ERRORS or ("rollback" in step and "raw" in steps[:index]):
            return True
        if step in ("commit", "begin"):
            uncommitted.clear()
        elif step in ENDS:
            if uncommitted & {*WRITES, *["publish"] * ("rollback" in step)}:
                return True
            if step in ("rollback", "close", "reset"):
                uncommitted.clear()
        else:
            uncommitted.add(step)
    return False


def run(steps, n, session, publish):
    """`publish` takes a number, and the value of ``using=``."""
    for number, step in enumerate(steps, n * 100 + 1):
        _take(step, session, n * 100, number, publish)


def _take(step, session, first, number, publish):
    match step:
        case "add":
            session.add(Item(id=number))
        case "change" | "same value" | "delete":
            item = session.get(Item, first)
            if item is not None and step == "delete":
                session.delete(item)
            elif item is not None:
                item.stock += number if step == "change" else 0
        case "function" if session.bind.dialect.name != "sqlite":
            session.execute(text("select put(:n)"), {"n": number})
        case "insert" | "function":
            session.execute(text("/* new */ insert into item values (:n, 0)"), {"n": number})
        case "raw":
            session.execute(select(1))  # SQLAlchemy's adapter of asyncpg begins with the first statement
            cursor = session.connection().connection.cursor()
            cursor.execute(f"insert into item values ({number}, 0)")
            cursor.close()
        case "publish" | "publish using":
            publish(number, session if "using" in step else None)
        case "get or create" | "duplicate in a savepoint":
            with suppress(IntegrityError), session.begin_nested():
                session.execute(text(f"insert into item values ({number if step == 'get or create' else -1}, 0)"))
        case "read":
            session.scalar(select(func.count(Item.id)))
        case "no match":
            session.execute(text("update item set stock = 1 where id = -2"))
        case "lock":
            session.scalar(select(Item).filter_by(id=first).with_for_update())
        case "undone":
            with suppress(LookupError), session.begin_nested():
                session.add(Item(id=number))
                session.flush()
                raise LookupError
        case "begin":
            session.commit()
            with session.begin():
                session.add(Item(id=number))
        case "begin fails":
            session.commit()
            with suppress(LookupError), session.begin():
                raise LookupError
        case "duplicate":
            with suppress(IntegrityError):
                session.execute(text("insert into item values (-1, 0)"))
            session.rollback()
        case "rollback in except":
            try:
                raise LookupError
            except LookupError:
                session.rollback()
        case "transaction.rollback" | "transaction.close":
            if session.in_transaction():
                getattr(session.get_transaction(), step.partition(".")[2])()
        case _:
            getattr(session, step)()
