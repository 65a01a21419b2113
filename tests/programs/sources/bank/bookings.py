"""Each booking inserts its entry, whose foreign key takes a shared lock, and only then locks the account."""

import asyncio

from sqlalchemy.ext.asyncio import AsyncSession
from tables import Account, Entry

from streamfw import App, subscriber


@subscriber("bookings", transactional=True, workers=2, attempts=1)
async def book(number: int, session: AsyncSession) -> None:
    session.add(Entry(id=number, account="bob"))
    await session.flush()
    await asyncio.sleep(0.01)
    account = await session.get(Account, "bob", with_for_update=True)
    account.balance += 1


app = App(book, name="bank")
