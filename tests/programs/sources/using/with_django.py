"""A till on Django's connection. It cancels one sale, and completes another."""

import django
from django.db import connection, transaction
from sales import OPTIONS, RECEIPT, app

from streamfw.integrations.sync import SyncApp

django.setup()
events = SyncApp(app, subscribe=False)
with transaction.atomic():
    events.publish("receipts", b"cancelled", using=connection)
    transaction.set_rollback(True)
with transaction.atomic():
    events.publish("receipts", RECEIPT, using=connection, **OPTIONS)
    events.publish_many("receipts", [b"", RECEIPT], using=connection)
events.close()
