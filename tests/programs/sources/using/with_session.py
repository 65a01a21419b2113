"""A till on a blocking session for the URL in the argument. It cancels one sale, and completes another."""

import sys

from sales import OPTIONS, RECEIPT, app
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from streamfw.integrations.sync import SyncApp

events = SyncApp(app, subscribe=False)
with Session(create_engine(sys.argv[1])) as session:
    with session.begin() as transaction:
        events.publish("receipts", b"cancelled", using=session)
        transaction.rollback()
    with session.begin():
        events.publish("receipts", RECEIPT, using=session, **OPTIONS)
        events.publish_many("receipts", [b"", RECEIPT], using=session)
events.close()
