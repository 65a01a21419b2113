"""The row that a handler writes exactly once, as a model of Django."""

from collections.abc import Callable

import django
from django.conf import settings
from django.db import models
from psycopg.conninfo import conninfo_to_dict

from .work import Order

_SETTINGS = {"host": "HOST", "port": "PORT", "user": "USER", "password": "PASSWORD", "dbname": "NAME"}


def set_up(url: str, *apps: str) -> Callable[[Order], object]:
    """Configure Django for the database, and return the function that inserts the row of an order."""
    address = {_SETTINGS[name]: value for name, value in conninfo_to_dict(url).items() if name in _SETTINGS}
    database = {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **address}
    settings.configure(DATABASES={"default": database}, INSTALLED_APPS=list(apps))
    django.setup()

    class Sale(models.Model):  # type: ignore[misc]
        id = models.IntegerField(primary_key=True)
        customer = models.TextField()

        class Meta:
            app_label = "sales"
            db_table = "sale"

    return lambda order: Sale.objects.create(id=order.id, customer=order.customer)
