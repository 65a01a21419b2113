"""A handler commits its session or a savepoint, whose listener sends mail. Its first two attempts then fail."""

import os
from typing import Annotated

from sqlalchemy import event
from sqlalchemy.orm import Session
from tables import Account

from streamfw import App, Attempt, Backoff, subscriber
from streamfw.orm.sqlalchemy import Sessions


@event.listens_for(Session, "after_flush")
def collect(session, context):
    session.info.setdefault("opened", []).extend(session.new)


@event.listens_for(Session, "after_commit")
def send_mail(session):
    for account in session.info.pop("opened", []):
        print(f"welcome, {account.id}")


@subscriber("open", transactional=True, attempts=3, backoff=Backoff(first=0.01, max=0.01))
def open_accounts(name: str, session: Session, attempt: Annotated[int, Attempt]) -> None:
    if os.environ["END"] == "savepoint":
        with session.begin_nested():
            session.add(Account(id=name, balance=0))
    else:
        session.add(Account(id=name, balance=0))
        session.commit()
    if attempt < 3:
        raise ConnectionError("the bank is down")
    session.add(Account(id=f"{name}'s savings", balance=0))


delay = os.environ.get("DELAY")
app = App(open_accounts, name="bank", components=[Sessions(delay_listeners=delay == "yes")] if delay else [])
