"""Handlers that treat their session as a plain one. Each subscriber prints how its message has ended."""

from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from tables import Account

from streamfw import App, subscriber


async def report(message, call_next):
    try:
        result = await call_next(message)
    except Exception as error:
        print(f"{type(error).__name__}: {error}")
        raise
    print("handled")
    return result


OPTIONS = {"transactional": True, "attempts": 1, "middleware": [report]}


@subscriber("transfer", **OPTIONS)
def transfer(amount: int, session: Session) -> None:
    with session:
        payer = session.get(Account, "ann")
        payer.balance -= amount
        session.get(Account, "bob").balance += amount  # the query flushes the debit
        if payer.balance < 0:
            return
        session.commit()


@subscriber("async_transfer", **OPTIONS)
async def async_transfer(amount: int, session: AsyncSession) -> None:
    async with session:
        payer = await session.get(Account, "ann")
        payer.balance -= amount
        (await session.get(Account, "bob")).balance += amount
        if amount > 100:
            raise ValueError("too much")
        if payer.balance >= 0:
            await session.commit()


@subscriber("deposit", **OPTIONS)
async def deposit(amount: int, session: AsyncSession) -> None:
    """It ends its read, as code does before a slow call."""
    account = await session.get(Account, "bob")
    await session.rollback()
    await session.refresh(account)
    account.balance += amount


@subscriber("swallow", **OPTIONS)
async def swallow(amount: int, session: AsyncSession) -> None:
    try:
        account = await session.get(Account, "nobody")
        account.balance += amount
    except Exception:
        await session.rollback()


@subscriber("open", **OPTIONS)
def open_account(amount: int, session: Session) -> None:
    try:
        session.add(Account(id="bob", balance=0))
        session.flush()
    except IntegrityError:
        session.rollback()
    session.get(Account, "bob").balance += amount


@subscriber("open_as_advised", **OPTIONS)
def open_account_as_advised(amount: int, session: Session) -> None:
    try:
        with session.begin_nested():
            session.add(Account(id="bob", balance=0))
    except IntegrityError:
        pass
    session.get(Account, "bob").balance += amount


@subscriber("import", **OPTIONS)
async def import_accounts(amount: int, session: AsyncSession) -> None:
    async with session:
        raw = await (await session.connection()).get_raw_connection()
        await raw.driver_connection.execute(f"insert into account values ('eve', {amount})")


app = App(
    transfer, async_transfer, deposit, swallow, open_account, open_account_as_advised, import_accounts, name="bank"
)
